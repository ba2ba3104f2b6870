-- The library's statements in a handler's transaction ask for their indexes themselves, because the
-- transaction has your application's planner settings.
--
-- A statement needs that help after a quiet time. PostgreSQL then has a cached plan that scans the
-- small table, and keeps the plan during a burst of events until autovacuum analyzes the table again.
-- A function's SET clause ends when the function returns, so your own statements never see it.

ALTER FUNCTION inbox_unpark SET enable_seqscan = off SET jit = off;

-- Returns true if the consumer has seen an event of this aggregate.
CREATE FUNCTION inbox_has_aggregate(consumer_name text, source_name text, type text, key text)
RETURNS boolean LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN EXISTS (
        SELECT FROM inbox_sequences
        WHERE (consumer, source, aggregate_type, aggregate_id) = (consumer_name, source_name, type, key)
    );
END
$$;

-- The event of this aggregate and sequence, or no row.
CREATE FUNCTION outbox_event_at(type text, key text, sequence bigint)
RETURNS SETOF outbox_events LANGUAGE plpgsql STABLE ROWS 1 SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM outbox_events WHERE (aggregate_type, aggregate_id, aggregate_sequence) = (type, key, sequence);
END
$$;
