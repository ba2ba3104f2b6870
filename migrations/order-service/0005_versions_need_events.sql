-- The trigger of migration 0004 takes a new version for the sign of an event. This one checks that the
-- event exists.
CREATE CONSTRAINT TRIGGER orders_versions_have_events AFTER INSERT OR UPDATE OF version ON orders
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('order');
