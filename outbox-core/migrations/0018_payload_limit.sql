-- A payload may have 8 MiB. `outbox_append` refuses a larger one, and `outbox_claim` leaves out the
-- payload of a larger event that is stored already. schema.sql explains the rest of both functions.

-- Returns the text that the relay publishes for this payload, or NULL if that text has more than 8 MiB.
-- A relay holds a payload in memory several times over, so a much larger one would get it killed at
-- every start. Rust has the same limit.
CREATE FUNCTION outbox_payload_text(payload jsonb) RETURNS text LANGUAGE plpgsql IMMUTABLE STRICT AS $$
DECLARE
    max_bytes CONSTANT int := 8 * 1024 * 1024;
    printed   text;
BEGIN
    -- Printing a huge value takes seconds, so first look at its size as stored, and then uncompressed.
    -- The binary form is less than five times as long as the text.
    IF pg_column_size(payload) > 5 * max_bytes OR pg_column_size(payload #> '{}') > 5 * max_bytes THEN
        RETURN NULL;
    END IF;
    printed := payload::text;
    RETURN CASE WHEN octet_length(printed) <= max_bytes THEN printed END;
END
$$;

CREATE OR REPLACE FUNCTION outbox_append(
    aggregate_type     text,
    -- Stored as text: a UUID, a number or a string.
    aggregate_id       anycompatible,
    -- The version of a row that this transaction has locked. NULL lets the library assign the next
    -- sequence.
    aggregate_sequence bigint,
    event_type         text,
    payload            jsonb,
    -- CloudEvents extensions, such as correlationid, traceparent and tenantid.
    headers            jsonb DEFAULT '{}',
    event_version      int   DEFAULT 1,
    event_id           uuid  DEFAULT NULL
)
RETURNS uuid LANGUAGE plpgsql AS $$
DECLARE
    -- A UUIDv7: the time in milliseconds, the version, and random digits.
    id       uuid := coalesce(event_id, (
                  lpad(to_hex(floor(date_part('epoch', clock_timestamp()) * 1000)::bigint), 12, '0') || '7'
                  || right(replace(gen_random_uuid()::text, '-', ''), 19))::uuid);
    key      text := aggregate_id::text;
    sequence bigint := aggregate_sequence;
    appended timestamptz;
BEGIN
    -- The same rules as in Rust.
    IF (octet_length(aggregate_type) BETWEEN 1 AND 255 AND octet_length(key) BETWEEN 1 AND 255
        AND aggregate_type || key !~ E'[\\x01-\\x1f\\x7f]') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'aggregate type and key must be 1 to 255 bytes without control characters';
    END IF;
    IF (length(event_type) BETWEEN 1 AND 255 AND event_type !~ '[^!-~]|[*>]') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'event type must be 1 to 255 visible ASCII characters without * and >';
    END IF;
    IF payload IS NOT NULL AND outbox_payload_text(payload) IS NULL THEN
        RAISE invalid_parameter_value USING MESSAGE = 'the payload is larger than the limit of 8 MiB',
            HINT = 'Store the data elsewhere, and put a reference to it into the event.';
    END IF;
    IF headers IS DISTINCT FROM '{}' THEN
        headers := outbox_checked_headers(headers);
    END IF;
    PERFORM outbox_write_barrier();
    IF sequence IS NULL THEN
        sequence := outbox_next_sequence(aggregate_type, key);
    END IF;

    -- Under the aggregate's lock, so that its events carry rising times.
    appended := clock_timestamp();
    INSERT INTO outbox_events
        (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version, payload, headers, created_at)
    VALUES (id, aggregate_type, key, sequence, event_type, event_version, payload, headers, appended);

    INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
    VALUES (id, aggregate_type, key, sequence, appended);

    RETURN id;
END
$$;

DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_append SET search_path = %I', current_schema());
END
$$;

CREATE OR REPLACE FUNCTION outbox_claim(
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
           event_type::text, event_version::int,
           -- An event that is too large comes with an empty payload, and the relay marks it as failed.
           -- It has no headers either, so that no relay can mistake it for an event to publish.
           coalesce(payload_text, ''), CASE WHEN payload_text IS NOT NULL THEN headers END,
           to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') AS time,
           attempts::int, retries::int, republished::int
    FROM stats
    LEFT JOIN claimed ON true
    -- LIMIT keeps this a lookup by key, and not a join that reads the whole index.
    LEFT JOIN LATERAL (
        SELECT *, outbox_payload_text(payload) AS payload_text FROM outbox_events WHERE event_id = claimed.event_id LIMIT 1
    ) event ON true
    ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence;
END
$$;
