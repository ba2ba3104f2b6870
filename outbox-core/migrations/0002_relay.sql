-- The relay's two statements on the main path. They are functions, because a function carries
-- planner settings without another round trip, also through a pooler. Without the settings:
--
-- 1. A table is nearly empty, so PostgreSQL plans a sequential scan, and caches that plan.
-- 2. A burst adds 100,000 rows. The plan stays until autovacuum has analysed the table.
-- 3. For up to a minute, every lookup reads all of those rows.
--
-- JIT is off too, because a plan that cannot avoid a disabled scan looks expensive enough for it.

-- Leases the oldest events that may be published now. To try it in psql:
--     BEGIN; SELECT * FROM outbox_claim('psql', gen_random_uuid(), '30s', 10, '-infinity', '0s', true); ROLLBACK;
--
-- A lease alone does not keep the order:
--
-- 1. Relay A leases event 1 of an order, and is slow.
-- 2. Event 2 commits. Relay B leases it, and publishes it first.
--
-- So there is an order rule: a claim takes an event only if each earlier event of its aggregate is
-- published, or is in the same claim. In step 2, event 1 is a "blocker", and B leaves event 2.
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
    -- The relay's commits do not wait for the disk. If a crash of the database loses a claim or a
    -- mark, the event is published again. The crash loses all later commits too, so the order
    -- holds.
    PERFORM set_config('synchronous_commit', 'off', true);

    RETURN QUERY
    WITH candidates AS (
        SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, lock_until
        FROM outbox_deliveries
        -- Both conditions of the partial index, so that the scan reads only the backlog.
        WHERE published_at IS NULL AND created_at >= '-infinity'
          -- A failed event waits for an operator.
          AND failed_at IS NULL
          -- Its backoff is over, and so is its lease: the relay that had it is dead or frozen.
          AND (greatest(next_attempt_at, lock_until) <= now()
               -- Or the clock was set back. The event would wait until it has caught up.
               OR scheduled_at > now() + interval '1 minute')
          -- Skips what the relay has just passed: blocked events, which would fill every claim, and
          -- the dead index entries of published ones. The relay resets it every second.
          AND created_at >= scan_cursor::timestamptz
          -- While CDC runs, young events are left to it. Otherwise min_age is 0. An event from the
          -- future is taken, because the clock was set back.
          AND created_at NOT BETWEEN now() - min_age AND now()
          -- Only one batch at a time has retries, so that bad events cannot occupy the relay.
          AND (retries = 0 OR include_retries)
        ORDER BY created_at
        LIMIT batch_size
        -- Another relay is claiming a locked row at this moment. It will count as a blocker.
        FOR UPDATE SKIP LOCKED
    ),
    -- Each aggregate's first unpublished event that is no candidate. The snapshot cannot miss one,
    -- because an aggregate's events commit in order. Without MATERIALIZED, this would run once for
    -- each event of a long aggregate.
    blockers AS MATERIALIZED (
        SELECT aggregate_type, aggregate_id, blocker.aggregate_sequence,
               -- When the events behind it are worth another look.
               CASE WHEN failed_at IS NULL THEN greatest(next_attempt_at, now())
                    -- Read again under a lock, or this claim could postpone the events that a
                    -- requeue has just made due.
                    WHEN (SELECT failed_at IS NOT NULL FROM outbox_deliveries
                          WHERE event_id = blocker.event_id FOR SHARE SKIP LOCKED)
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
              AND other.aggregate_type = aggregate.aggregate_type
              AND other.aggregate_id = aggregate.aggregate_id
              -- A later event blocks no candidate.
              AND other.aggregate_sequence < aggregate.last_sequence
              -- The relay publishes the events of one claim in order.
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
            ON blocker.aggregate_type = candidate.aggregate_type
           AND blocker.aggregate_id = candidate.aggregate_id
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
    -- What the relay needs for its next claim and for its mark. It is repeated on every row, or
    -- comes alone if nothing was leased.
    stats AS (
        SELECT count(*) AS candidates, count(lock_until) AS expired,
               (SELECT epoch FROM outbox_stream_epoch) AS epoch,
               coalesce((SELECT max(stream_sequence) FROM outbox_deliveries), 0) AS high_watermark,
               -- The margin is for a transaction that commits some time after its append.
               (coalesce(min(created_at), now() - min_age) - interval '5 seconds')::text
                   AS before_oldest,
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
    -- LIMIT keeps this a lookup by key, and not a join that reads the whole index.
    LEFT JOIN LATERAL (
        SELECT * FROM outbox_events WHERE event_id = claimed.event_id LIMIT 1
    ) event ON true
    ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence;
END
$$;

-- Marks events as published, unless their lease or the stream epoch has changed. Returns each with
-- its age in seconds.
CREATE FUNCTION outbox_mark_published(ids uuid[], own_lease_id uuid, stream_sequences bigint[], claim_epoch bigint)
RETURNS TABLE (event_id uuid, seconds float8)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
AS $$
#variable_conflict use_column
BEGIN
    PERFORM set_config('synchronous_commit', 'off', true);

    -- Without this lock, the broker could lose a message after its ack, the reconciler could start
    -- a new epoch and find nothing to repair, and this mark could then hide the loss.
    PERFORM FROM outbox_stream_epoch WHERE epoch = claim_epoch FOR SHARE;
    IF NOT FOUND THEN
        RETURN;
    END IF;

    -- A join would read the whole table under stale statistics. The index scan locks in the order
    -- of the ids.
    RETURN QUERY
    UPDATE outbox_deliveries
    SET published_at = now(), stream_sequence = stream_sequences[array_position(ids, event_id)],
        locked_by = NULL, lease_id = NULL, lock_until = NULL
    -- The fence: if this relay was frozen and another has claimed the event, the lease id differs.
    WHERE event_id = ANY (ids) AND lease_id = own_lease_id
    RETURNING event_id, greatest(0, extract(epoch FROM now() - created_at))::float8;
END
$$;

-- Slot names are unique in a server and publication names in a database, so each outbox needs its
-- own.
CREATE FUNCTION outbox_cdc_names(OUT schema name, OUT slot name, OUT publication name) LANGUAGE sql STABLE AS $$
    SELECT nspname,
           concat_ws('_', 'outbox', db.oid, CASE WHEN nspname <> 'public' THEN namespace.oid END),
           concat_ws('_', 'outbox_events', nullif(nspname, 'public'))
    FROM pg_database db, pg_namespace namespace
    WHERE datname = current_database()
      AND namespace.oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('outbox_events'))
$$;
