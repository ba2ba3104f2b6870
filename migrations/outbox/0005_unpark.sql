-- Deletes the parked copies of these events, and makes their parked successors due. Returns true if there is a successor.
--
-- The caller holds the locks on the aggregates, so a successor is either parked already or will see that it is next. A function
-- takes a new snapshot, so the statement that waited for those locks can call it without another round trip.
CREATE FUNCTION inbox_unpark(consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[])
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM parked_events WHERE consumer = consumer_name AND event_id = ANY (ids);

    UPDATE parked_events SET next_attempt_at = now()
    WHERE consumer = consumer_name AND event_id = ANY (ARRAY(
        SELECT successor.event_id
        FROM unnest(sources, types, keys, sequences) AS event (source, type, key, sequence)
        CROSS JOIN LATERAL (
            SELECT event_id FROM parked_events
            WHERE (consumer, source, aggregate_type, aggregate_id) = (consumer_name, event.source, event.type, event.key)
              AND aggregate_sequence = event.sequence + 1
            LIMIT 1
        ) successor
    ));
    RETURN FOUND;
END
$$;
