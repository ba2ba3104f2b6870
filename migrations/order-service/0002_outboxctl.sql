-- `outboxctl audit` compares this table with the outbox.
CREATE FUNCTION outboxctl_aggregates()
RETURNS TABLE (table_name text, aggregate_type text, each_event_once boolean, unique_column text)
LANGUAGE sql AS $$ VALUES ('orders', 'order', true, NULL) $$;
