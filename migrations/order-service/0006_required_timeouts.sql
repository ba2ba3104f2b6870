-- Without its OrderRepeated, a customer would pay twice for an order that a retry has placed again.
CREATE FUNCTION outboxctl_required_timeouts() RETURNS TABLE (event_type text)
LANGUAGE sql AS $$ VALUES ('OrderRepeated') $$;
