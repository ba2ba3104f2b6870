-- Nothing depends on the settings of a session, because behind a transaction-mode pooler each transaction may get
-- another one.
--
-- A statement that runs for every batch outside a transaction is a function, because a function can carry planner
-- settings without another round trip. It needs them:
--
-- 1. A table is nearly empty, so PostgreSQL plans a sequential scan, and caches that plan.
-- 2. A burst adds 100,000 rows. The plan stays until autovacuum has analysed the table, up to a minute later.
-- 3. Meanwhile every lookup reads all of those rows.
--
-- JIT is off too. A plan that cannot avoid a disabled scan looks so expensive that PostgreSQL would compile it.

-- Leases the oldest events that may be published now. To try it in psql:
--     BEGIN; SELECT * FROM outbox_claim('psql', gen_random_uuid(), '30s', 10, '-infinity', '0s', true); ROLLBACK;
CREATE FUNCTION outbox_claim(
    worker text, new_lease_id uuid, lease interval, batch_size bigint, scan_cursor text, min_age interval,
    include_retries boolean
)
RETURNS TABLE (
    candidates bigint, expired bigint, epoch bigint, high_watermark bigint, before_oldest text, after_newest text,
    event_id uuid, aggregate_type text, aggregate_id text, aggregate_sequence bigint, event_type text,
    event_version int, payload text, headers jsonb, "time" text, attempts int, retries int, republished int
)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
-- Fail if a policy would hide events.
SET row_security = off
AS $$
#variable_conflict use_column
BEGIN
-- The relay's commits do not wait for the disk. If a crash of the database loses a claim or a mark, the relay publishes
-- the event again. The crash loses all later commits too, so the order holds.
PERFORM set_config('synchronous_commit', 'off', true);
RETURN QUERY
-- Due and not leased. With SKIP LOCKED, relays do not wait for each other.
WITH candidates AS (
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, lock_until
    FROM outbox_deliveries
    WHERE published_at IS NULL AND created_at >= '-infinity' -- the condition of the index
      AND failed_at IS NULL
      AND (greatest(next_attempt_at, lock_until) <= now() OR scheduled_at > now() + interval '1 minute')
      AND created_at >= scan_cursor::timestamptz
      AND created_at NOT BETWEEN now() - min_age AND now()
      AND (retries = 0 OR include_retries)
    ORDER BY created_at
    LIMIT batch_size
    FOR UPDATE SKIP LOCKED
),
-- Each aggregate's first unpublished event that is no candidate: it is locked, leased, in backoff or failed. The snapshot
-- suffices, because an aggregate's events commit in order. MATERIALIZED, or a long aggregate would take quadratic time.
blockers AS MATERIALIZED (
    SELECT aggregate_type, aggregate_id, blocker.aggregate_sequence,
           CASE WHEN failed_at IS NULL THEN greatest(next_attempt_at, now())
                -- Read again under a lock, or this claim could postpone the followers that a requeue has just made due.
                WHEN (SELECT failed_at IS NOT NULL FROM outbox_deliveries WHERE event_id = blocker.event_id FOR SHARE SKIP LOCKED)
                THEN now() + interval '1 minute'
                ELSE now()
           END AS until
    FROM (
        SELECT aggregate_type, aggregate_id, max(aggregate_sequence) AS last_sequence
        FROM candidates
        GROUP BY aggregate_type, aggregate_id
    ) aggregate
    CROSS JOIN LATERAL (
        SELECT event_id, aggregate_sequence, failed_at, next_attempt_at
        FROM outbox_deliveries other
        WHERE other.published_at IS NULL
          AND other.aggregate_type = aggregate.aggregate_type AND other.aggregate_id = aggregate.aggregate_id
          AND other.aggregate_sequence < aggregate.last_sequence
          AND other.event_id NOT IN (SELECT event_id FROM candidates)
        ORDER BY other.aggregate_sequence
        LIMIT 1
    ) blocker
),
-- The order rule: a candidate behind its aggregate's blocker is not eligible.
checked AS (
    SELECT candidate.event_id, blocker.until, blocker.until IS NULL AS eligible
    FROM candidates candidate
    LEFT JOIN blockers blocker
        ON blocker.aggregate_type = candidate.aggregate_type AND blocker.aggregate_id = candidate.aggregate_id
       AND blocker.aggregate_sequence < candidate.aggregate_sequence
),
-- Leases the eligible events. This is no join, because a plan that was made for a table of two
-- rows would join by reading the whole index once for each event.
claimed AS (
    UPDATE outbox_deliveries
    SET locked_by = worker, lease_id = new_lease_id, lock_until = now() + lease,
        next_attempt_at = now(), scheduled_at = now()
    WHERE event_id = ANY (ARRAY(SELECT event_id FROM checked WHERE eligible))
    RETURNING event_id, attempts, retries, republished
),
-- Postpones the events behind a failure, so that they cannot fill every claim. An event behind
-- a mere lease is not written, because it is eligible soon.
postponed AS (
    UPDATE outbox_deliveries delivery
    SET locked_by = NULL, lease_id = NULL, lock_until = NULL, scheduled_at = now(),
        next_attempt_at = (SELECT until FROM checked WHERE event_id = delivery.event_id)
    WHERE event_id = ANY (ARRAY(SELECT event_id FROM checked WHERE until > now()))
),
-- Repeated on every row, or alone if nothing was leased.
stats AS (
    SELECT count(*) AS candidates, count(lock_until) AS expired,
           (SELECT epoch FROM outbox_stream_epoch) AS epoch,
           coalesce((SELECT max(stream_sequence) FROM outbox_deliveries), 0) AS high_watermark,
           (coalesce(min(created_at), now() - min_age) - interval '5 seconds')::text AS before_oldest,
           (max(created_at) + interval '1 microsecond')::text AS after_newest
    FROM candidates
)
-- The casts let an administrator widen a column, which would otherwise break the result type.
SELECT stats.*, event.event_id, aggregate_type::text, aggregate_id::text, aggregate_sequence,
       event_type::text, event_version::int, payload::text, headers,
       to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') AS time,
       attempts::int, retries::int, republished::int
FROM stats
LEFT JOIN claimed ON true
-- LIMIT keeps this a lookup, even in a plan that was made for a tiny table.
LEFT JOIN LATERAL (SELECT * FROM outbox_events WHERE event_id = claimed.event_id LIMIT 1) event ON true
ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence;
END
$$;

-- Marks events as published, unless their lease or the stream epoch has changed. Returns each with its age in seconds.
CREATE FUNCTION outbox_mark_published(ids uuid[], own_lease_id uuid, stream_sequences bigint[], claim_epoch bigint)
RETURNS TABLE (event_id uuid, seconds float8)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $$
#variable_conflict use_column
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);

    -- Without this lock, the broker could lose a message after its ack, the reconciler could start a new epoch and find
    -- nothing to repair, and this mark could then hide the loss.
    PERFORM FROM outbox_stream_epoch WHERE epoch = claim_epoch FOR SHARE;
    IF NOT FOUND THEN
        RETURN;
    END IF;

    -- A join would read the whole table under stale statistics. The index scan locks in the order of the ids.
    RETURN QUERY
    UPDATE outbox_deliveries
    SET published_at = now(), stream_sequence = stream_sequences[array_position(ids, event_id)],
        locked_by = NULL, lease_id = NULL, lock_until = NULL
    WHERE event_id = ANY (ids) AND lease_id = own_lease_id
    RETURNING event_id, greatest(0, extract(epoch FROM now() - created_at))::float8;
END
$$;

-- The inbox state of each event, in the order of the arrays. It takes no lock.
CREATE FUNCTION inbox_load(
    consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[], handler_keys text[]
)
RETURNS TABLE (
    last_sequence bigint, last_event_id uuid, last_event_time timestamptz, sequence_owner uuid,
    is_processed boolean, is_dead boolean, is_parked boolean, has_handler boolean
)
LANGUAGE plpgsql STABLE SET enable_seqscan = off SET jit = off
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
           (SELECT 1 FROM parked_events WHERE consumer = consumer_name AND event_id = event.id) IS NOT NULL,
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
