-- Leases the oldest events that may be published now. To try it, paste it into psql between these two lines:
--     BEGIN; PREPARE claim AS
--     EXECUTE claim('psql', gen_random_uuid(), '30s', 10, '-infinity', '0s', true); ROLLBACK;
-- $1 worker, $2 lease id, $3 lease, $4 batch size, $5 scan cursor, $6 minimum age, $7 whether to include retries

-- Due and not leased. With SKIP LOCKED, relays do not wait for each other.
WITH candidates AS (
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, lock_until
    FROM outbox_deliveries
    WHERE published_at IS NULL AND created_at >= '-infinity' -- the condition of the index
      AND failed_at IS NULL
      AND (greatest(next_attempt_at, lock_until) <= now() OR scheduled_at > now() + interval '1 minute')
      AND created_at >= $5::text::timestamptz
      AND created_at NOT BETWEEN now() - $6::interval AND now()
      AND (retries = 0 OR $7)
    ORDER BY created_at
    LIMIT $4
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
-- Leases the eligible events, and postpones those behind a failure, so that they cannot fill every claim.
claimed AS (
    UPDATE outbox_deliveries delivery
    SET locked_by       = CASE WHEN eligible THEN $1 END,
        lease_id        = CASE WHEN eligible THEN $2::uuid END,
        lock_until      = CASE WHEN eligible THEN now() + $3::interval END,
        next_attempt_at = coalesce(until, now()),
        scheduled_at    = now()
    FROM checked
    WHERE delivery.event_id = checked.event_id AND (eligible OR until > now())
    RETURNING delivery.event_id, attempts, retries, republished, eligible
),
-- Repeated on every row, or alone if nothing was leased.
stats AS (
    SELECT count(*) AS candidates, count(lock_until) AS expired,
           (SELECT epoch FROM outbox_stream_epoch) AS epoch,
           coalesce((SELECT max(stream_sequence) FROM outbox_deliveries), 0) AS high_watermark,
           (coalesce(min(created_at), now() - $6::interval) - interval '5 seconds')::text AS before_oldest,
           (max(created_at) + interval '1 microsecond')::text AS after_newest
    FROM candidates
)
SELECT stats.*, event.event_id, aggregate_type, aggregate_id, aggregate_sequence,
       event_type, event_version::int, payload::text, headers,
       to_char(created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD"T"HH24:MI:SS.US"Z"') AS time,
       attempts::int, retries, republished
FROM stats
LEFT JOIN claimed ON eligible
-- LIMIT keeps this a lookup, even in a plan that was made for a tiny table.
LEFT JOIN LATERAL (SELECT * FROM outbox_events WHERE event_id = claimed.event_id LIMIT 1) event ON true
ORDER BY aggregate_type, aggregate_id, aggregate_sequence;
