-- Without its CheckPayment, a pending charge or refund could fail unnoticed.
CREATE FUNCTION outboxctl_required_timeouts() RETURNS TABLE (event_type text)
LANGUAGE sql AS $$ VALUES ('CheckPayment') $$;
