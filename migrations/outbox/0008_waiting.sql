-- A parked event is in one of three states:
--
--   reason  it waits for                           next_attempt_at
--   gap     an earlier event of its aggregate      NULL, so that no poll ever reads it
--   ready   its first attempt                      when it is due, or the end of its lease
--   retry   its next attempt, after a failure      the same
ALTER TABLE parked_events
    ALTER next_attempt_at DROP NOT NULL,
    DROP CONSTRAINT parked_events_reason_is_known,
    ADD CONSTRAINT parked_events_reason_is_known CHECK (reason IN ('gap', 'ready', 'retry')),
    -- With event_type, it selects the handler.
    ADD event_version          bigint  NOT NULL DEFAULT 1,
    -- All failed attempts. The column attempts counts only those that lead to a dead letter.
    ADD failures               int     NOT NULL DEFAULT 0,
    -- The instance that has the event in flight. Only that one renews the lease.
    ADD lease_id               uuid,
    -- For a gap: the previous event is neither parked nor a dead letter. Stored, so that a gauge finds the few
    -- real gaps without reading all events that merely wait for a retry or an operator.
    ADD is_predecessor_missing boolean NOT NULL DEFAULT false;

UPDATE parked_events SET failures = greatest(attempts, 1) WHERE reason = 'retry';
UPDATE parked_events SET event_version = (headers ->> 'ce-dataschemaversion')::bigint WHERE consumer = 'timeouts';

-- One range of this index is one queue of the parked loop, which therefore never reads past events that it cannot take.
DROP INDEX parked_events_due;
CREATE INDEX parked_events_queues ON parked_events (consumer, event_type, event_version, failures, next_attempt_at)
    WHERE next_attempt_at IS NOT NULL;
CREATE INDEX parked_events_by_reason ON parked_events (consumer, reason, parked_at);
CREATE INDEX parked_events_after_gap ON parked_events (consumer, parked_at) WHERE is_predecessor_missing;

-- Deletes the parked copies of these events, and wakes their successors. Returns true if there is a successor.
--
-- Nothing else wakes an event behind a gap, so this must miss none:
-- * The caller holds the locks on the aggregates. A successor is either parked already, or it waits for the lock and
--   then sees that it is next.
-- * A function takes a new snapshot, so it sees a successor that was parked while its caller waited for those locks.
-- * A restored producer can give one sequence to two events. Both wake, and the second becomes a conflict.
CREATE OR REPLACE FUNCTION inbox_unpark(consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[])
RETURNS boolean LANGUAGE plpgsql AS $$
BEGIN
    DELETE FROM parked_events WHERE consumer = consumer_name AND event_id = ANY (ids);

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
    )) AND consumer = consumer_name;
    RETURN FOUND;
END
$$;

-- The parked events whose predecessor is missing for no known reason.
CREATE VIEW inbox_gaps WITH (security_invoker) AS
SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence, parked_at
FROM parked_events event
WHERE is_predecessor_missing
  AND parked_at < now() - interval '10 seconds'
  -- Beyond the checkpoint, the predecessor may be in flight, however long its call has waited for a slot.
  AND NOT EXISTS (
      SELECT FROM stream_checkpoints WHERE reader = event.consumer HAVING max(sequence) < event.stream_sequence
  )
  -- A rebuild is about to deliver it.
  AND consumer NOT IN (SELECT consumer FROM inbox_rebuilds);
