-- Three functions of the main path now plan their statements once for each connection, and not once
-- for each event.
--
-- Their statements take arrays. PostgreSQL's generic plan assumes that an array has ten elements, so
-- a custom plan for an array of one element always looks cheaper, and PostgreSQL plans the statement
-- again on every call. In a quiet system, where events come one by one, that planning took longer
-- than the statements themselves.
--
-- A plan that is kept must stay good while its table grows. So the two inbox functions now write
-- `(consumer = consumer_name) IS TRUE`, a condition that no index can serve. Without `IS TRUE`:
--
-- 1. parked_events is empty, so all its indexes look equally cheap. PostgreSQL picks the index
--    parked_events_by_reason, which begins with the consumer, and not the primary key.
-- 2. An outage parks 100,000 events.
-- 3. Until autovacuum has analyzed the table, every event reads all of those rows.

ALTER FUNCTION outbox_mark_published SET plan_cache_mode = force_generic_plan;

-- The inbox's migration explains these two functions.
CREATE OR REPLACE FUNCTION inbox_load(
    consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[], handler_keys text[]
)
RETURNS TABLE (
    last_sequence bigint, last_event_id uuid, last_event_time timestamptz, sequence_owner uuid,
    is_processed boolean, is_dead boolean, is_parked boolean, has_handler boolean
)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan
AS $$
#variable_conflict use_column
BEGIN
    -- Subqueries and not joins: they use the index even while a table has no statistics.
    RETURN QUERY
    SELECT coalesce(last_sequence, 0), last_event_id, last_event_time,
           CASE WHEN event.sequence < last_sequence OR (event.sequence = last_sequence AND last_event_id IS NULL) THEN (
               SELECT event_id FROM processed_events
               WHERE (consumer, source, aggregate_type, aggregate_id) = (consumer_name, event.source, event.type, event.key)
                 AND aggregate_sequence = event.sequence
               LIMIT 1
           ) END,
           (SELECT 1 FROM processed_events WHERE consumer = consumer_name AND event_id = event.id) IS NOT NULL,
           (SELECT 1 FROM dead_letters WHERE consumer = consumer_name AND event_id = event.id) IS NOT NULL,
           (SELECT 1 FROM parked_events WHERE event_id = event.id AND (consumer = consumer_name) IS TRUE) IS NOT NULL,
           event.handler = ANY (ARRAY(SELECT unnest(handlers) FROM inbox_subscriptions WHERE consumer = consumer_name))
    FROM unnest(ids, sources, types, keys, sequences, handler_keys)
        WITH ORDINALITY AS event (id, source, type, key, sequence, handler, index)
    LEFT JOIN LATERAL (
        SELECT * FROM inbox_sequences
        WHERE (consumer, source, aggregate_type, aggregate_id) = (consumer_name, event.source, event.type, event.key)
        LIMIT 1
    ) aggregate ON true
    ORDER BY event.index;
END
$$;

CREATE OR REPLACE FUNCTION inbox_unpark(consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[])
RETURNS boolean
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET plan_cache_mode = force_generic_plan
AS $$
BEGIN
    DELETE FROM parked_events WHERE event_id = ANY (ids) AND (consumer = consumer_name) IS TRUE;

    UPDATE parked_events SET reason = 'ready', is_predecessor_missing = false, next_attempt_at = now(), scheduled_at = now()
    WHERE event_id = ANY (ARRAY(
        SELECT successor.event_id
        FROM unnest(sources, types, keys, sequences) AS event (source, type, key, sequence)
        CROSS JOIN LATERAL (
            SELECT event_id, consumer, source, aggregate_type, reason FROM parked_events
            WHERE aggregate_id = event.key AND aggregate_sequence BETWEEN event.sequence AND event.sequence + 1
            OFFSET 0 -- keeps this a lookup by aggregate, even in a plan that was made for an empty table
        ) successor
        WHERE (successor.consumer, successor.source, successor.aggregate_type) = (consumer_name, event.source, event.type)
          AND successor.reason = 'gap'
    )) AND (consumer = consumer_name) IS TRUE;
    RETURN FOUND;
END
$$;
