-- `UPDATE OF version` looks only at the statement, and so misses a version that another trigger has raised.
DROP TRIGGER orders_versions_have_events ON orders;

CREATE CONSTRAINT TRIGGER orders_rows_have_events AFTER INSERT ON orders
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('order');

CREATE CONSTRAINT TRIGGER orders_versions_have_events AFTER UPDATE ON orders
DEFERRABLE INITIALLY DEFERRED FOR EACH ROW
WHEN (NEW.version <> OLD.version AND current_setting('orders.allow_change_without_event', true) IS DISTINCT FROM 'on')
EXECUTE FUNCTION outbox_require_events('order');
