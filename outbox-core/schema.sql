-- The tables and functions of outbox-core, for you to read. To create them, call
-- `outbox_core::migrate`, and do not run this file. A test compares the file with the migrations.
--
-- The first three parts are the main path, which docs/walkthrough.md follows with one order. You
-- can skip the others on a first reading. docs/glossary.md explains the terms.
--
-- 1. The outbox       outbox_events, outbox_deliveries, outbox_append
-- 2. The relay        outbox_claim, outbox_mark_published
-- 3. The inbox        processed_events, inbox_sequences, parked_events, dead_letters
-- 4. Subscriptions    what each release consumes, rebuilds and timeouts
-- 5. Recovery         the write barrier, and what the reconciler knows about lost data
-- 6. Operators        incidents, gaps and the audit log

----------------------------------------------------------------------------------------------------
-- 1. The outbox
--
-- The outbox holds the events that were committed together with their changes, and what the relay
-- still has to do for each of them.
--
-- An event is wide and never changes. Its delivery is narrow, and is updated at least twice: when
-- it is leased and when it is published. PostgreSQL copies the whole row on each update, so with
-- one table the relay would also rewrite each payload.

CREATE TABLE outbox_events (
    event_id           uuid        PRIMARY KEY,
    -- An aggregate, such as order 42, has a type and an id. The collation "C" compares bytes, which
    -- is faster than a language's rules, and never changes with an upgrade of the operating system.
    aggregate_type     text        COLLATE "C" NOT NULL,
    aggregate_id       text        COLLATE "C" NOT NULL,
    -- The aggregate's version after the change: the order in which its events take effect.
    aggregate_sequence bigint      NOT NULL,
    event_type         text        NOT NULL,
    event_version      int         NOT NULL,
    payload            jsonb       NOT NULL,
    -- CloudEvents extensions, such as the correlation id and the trace context.
    headers            jsonb       NOT NULL DEFAULT '{}',
    -- Not now(), which is the start of the transaction. This time is taken under the aggregate's
    -- lock, so the events of one aggregate have rising times.
    created_at         timestamptz NOT NULL DEFAULT clock_timestamp(),

    CONSTRAINT outbox_events_one_event_per_version
        UNIQUE (aggregate_type, aggregate_id, aggregate_sequence),
    CONSTRAINT outbox_events_sequence_starts_at_one CHECK (aggregate_sequence >= 1),
    CONSTRAINT outbox_events_version_starts_at_one CHECK (event_version >= 1),
    CONSTRAINT outbox_events_headers_are_an_object CHECK (jsonb_typeof(headers) = 'object')
);

-- An event never changes, because a consumer may have applied it already, and would never learn of
-- the correction.
CREATE FUNCTION outbox_events_are_immutable() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'outbox event % must not be changed', OLD.event_id
        USING ERRCODE = 'restrict_violation', HINT = 'Append a new event instead.';
END
$$;

CREATE TRIGGER outbox_events_are_immutable BEFORE UPDATE ON outbox_events
    FOR EACH ROW EXECUTE FUNCTION outbox_events_are_immutable();

-- The transaction that inserts an event also inserts its delivery. The table has no column for the
-- state. A delivery is published if `published_at` is set, failed if `failed_at` is set, leased until
-- `lock_until`, and otherwise pending.
--
--        +---------------------- the stream has lost the message -----------------------+
--        v                                                                              |
--     pending -------- a relay claims it --------> leased ---- the broker acks ---> published
--      ^   ^                                        |  |                                |
--      |   +--- the publish fails, or the lease ----+  | no retry can help,             | retention
--      |        expires                                | or none is left                v
--      +------------ outboxctl requeue ------------ failed                           deleted
--
-- A relay that uses change data capture (CDC) publishes a pending event without a lease.
--
-- outboxctl, the metrics and docs/architecture.md divide "pending" into three states. A pending
-- delivery is `blocked` if an earlier event of its aggregate has failed, `scheduled` if it or its
-- aggregate's first unpublished event waits for `next_attempt_at`, and otherwise `ready`.
CREATE TABLE outbox_deliveries (
    event_id           uuid        PRIMARY KEY,
    -- Copied from the event, so that a claim finds its candidates in this table alone.
    aggregate_type     text        COLLATE "C" NOT NULL,
    aggregate_id       text        COLLATE "C" NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    created_at         timestamptz NOT NULL,

    -- Both are set after the broker's ack, which names the message's position in the stream.
    published_at       timestamptz,
    stream_sequence    bigint,
    -- How often the event was requeued after the stream had lost it. It is part of the message id,
    -- because the broker may still know the earlier id and would drop the message.
    republished        int         NOT NULL DEFAULT 0,
    -- Set when only an operator can help. A failed event holds back the later events of its aggregate.
    failed_at          timestamptz,
    -- `retries` counts all failed publishes, and sets the backoff. `attempts` counts only those for
    -- which the event may be at fault, so an outage of the broker never makes an event fail.
    retries            int         NOT NULL DEFAULT 0,
    attempts           int         NOT NULL DEFAULT 0,
    next_attempt_at    timestamptz NOT NULL DEFAULT now(),
    -- When next_attempt_at or lock_until was set. If it is in the future, the clock went back.
    scheduled_at       timestamptz NOT NULL DEFAULT now(),
    -- The lease, which is no database lock, because it outlives the transaction of the claim.
    -- `locked_by` names the relay for people. `lease_id` is new for each claim, and is the fencing
    -- token: a relay whose lease another relay has taken over can no longer change the row.
    locked_by          text,
    lease_id           uuid,
    lock_until         timestamptz,
    last_error         text,

    CONSTRAINT outbox_deliveries_attempts_are_not_negative CHECK (attempts >= 0),
    CONSTRAINT outbox_deliveries_published_or_failed
        CHECK (published_at IS NULL OR failed_at IS NULL),
    CONSTRAINT outbox_deliveries_lease_is_whole CHECK (
        (locked_by IS NULL) = (lease_id IS NULL) AND (lease_id IS NULL) = (lock_until IS NULL)
    )
)
-- Each page has room for the leased copy of all its rows, and no index has a column that a claim
-- writes. So a claim is a heap-only update, which touches no index.
WITH (fillfactor = 40, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 1);

-- Where a claim looks for candidates, oldest first. It has no published rows, so it stays as small
-- as the backlog.
--
-- The second condition is always true. Its purpose is that only a query which repeats it can use
-- this index. Statistics usually say that nothing is unpublished, and the planner would then scan
-- all of this index in place of a lookup in the next one.
CREATE INDEX outbox_deliveries_unpublished ON outbox_deliveries (created_at)
    WHERE published_at IS NULL AND created_at >= '-infinity';

-- Tells a claim whether an earlier event of an aggregate is still unpublished.
CREATE INDEX outbox_deliveries_unpublished_aggregates
    ON outbox_deliveries (aggregate_type, aggregate_id, aggregate_sequence)
    WHERE published_at IS NULL;

-- For retention.
CREATE INDEX outbox_deliveries_published ON outbox_deliveries (published_at)
    WHERE published_at IS NOT NULL;

-- For the reconciler, and for the high watermark that each claim reads.
CREATE INDEX outbox_deliveries_stream_sequences ON outbox_deliveries (stream_sequence)
    WHERE stream_sequence IS NOT NULL;

-- An event must not be deleted without its delivery. A foreign key would ensure that too, but would
-- cost every append a lookup, whereas this trigger runs only for a deletion.
CREATE FUNCTION outbox_events_keep_deliveries() RETURNS trigger
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off SET search_path = public AS $$
BEGIN
    IF EXISTS (SELECT FROM outbox_deliveries WHERE event_id = ANY (ARRAY(SELECT event_id FROM deleted))) THEN
        RAISE foreign_key_violation USING MESSAGE = 'an outbox event must not be deleted without its delivery';
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER outbox_events_keep_deliveries AFTER DELETE ON outbox_events REFERENCING OLD TABLE AS deleted
    FOR EACH STATEMENT EXECUTE FUNCTION outbox_events_keep_deliveries();

-- The last sequence of each aggregate whose sequences the library assigns, as with `append_next`.
-- Retention never deletes these rows, because the aggregate would then begin at 1 again. For the same
-- reason it adds a row when it deletes later events of an aggregate without event 1.
CREATE TABLE outbox_sequences (
    aggregate_type text   COLLATE "C" NOT NULL,
    aggregate_id   text   COLLATE "C" NOT NULL,
    last_sequence  bigint NOT NULL,

    PRIMARY KEY (aggregate_type, aggregate_id)
);

-- Returns the aggregate's next sequence. The row stays locked until the caller's transaction ends,
-- so the events of one aggregate commit in sequence order.
--
-- The sequence also lies beyond those that the application has passed itself. If it began at 1 after
-- the application's events 8 and 9, consumers would apply the new changes before the older ones.
CREATE FUNCTION outbox_next_sequence(aggregate_type text, aggregate_id text) RETURNS bigint
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
#variable_conflict use_column
DECLARE
    assigned bigint;
BEGIN
    INSERT INTO outbox_sequences AS stored
    VALUES ($1, $2, 1 + coalesce((
        SELECT aggregate_sequence FROM outbox_events event
        -- The arguments have the collation of the caller's column, which may conflict with ours.
        WHERE (aggregate_type, aggregate_id) = ($1 COLLATE "C", $2 COLLATE "C")
          -- Under SERIALIZABLE this read would lock a page of the index, and the appends to other
          -- aggregates on that page would fail. The counter alone decides at that level.
          AND current_setting('transaction_isolation') <> 'serializable'
          -- A change that a restore has lost must still get its old sequence. Otherwise nothing would
          -- stop a new change of the stale row, and no handler could make the lost change again.
          AND NOT EXISTS (SELECT FROM recovered_events WHERE event_id = event.event_id AND resolved_at IS NULL)
        ORDER BY aggregate_sequence DESC
        LIMIT 1
    ), 0))
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = greatest(stored.last_sequence + 1, excluded.last_sequence)
    RETURNING last_sequence INTO assigned;
    RETURN assigned;
END
$$;

-- Refuses a row whose version has changed without one event for each new version. Consumers would never
-- hear of that change, and would wait for the skipped sequence for ever. Use the function in a trigger on
-- a table with the columns `id` and `version`, and pass the aggregate's type. The trigger must be
-- deferred, because the library inserts a transaction's events just before its commit:
--
--     CREATE CONSTRAINT TRIGGER rows_have_events AFTER INSERT ON orders
--     INITIALLY DEFERRED FOR EACH ROW EXECUTE FUNCTION outbox_require_events('order');
--     CREATE CONSTRAINT TRIGGER versions_have_events AFTER UPDATE ON orders INITIALLY DEFERRED
--     FOR EACH ROW WHEN (NEW.version IS DISTINCT FROM OLD.version) EXECUTE FUNCTION outbox_require_events('order');
--
-- `UPDATE OF version` would miss a version that another trigger has raised. The function has its owner's
-- rights, because PostgreSQL 18 runs it under the role that has changed the row.
CREATE FUNCTION outbox_require_events() RETURNS trigger
LANGUAGE plpgsql SECURITY DEFINER SET enable_seqscan = off SET jit = off SET search_path = public, pg_temp AS $$
DECLARE
    -- A cast could run a function of the table's owner with our rights, which `format` cannot. But
    -- `format` keeps the padding of a char(n).
    key         text   := rtrim(format('%s', NEW.id), CASE pg_typeof(NEW.id) WHEN 'bpchar'::regtype THEN ' ' ELSE '' END);
    new_version bigint := nullif(format('%s', NEW.version), '');
    -- An inserted row has no OLD.
    old_version bigint := coalesce(nullif(format('%s', OLD.version), ''), '0');
BEGIN
    IF new_version - old_version <> (
        SELECT count(*) FROM outbox_events
        WHERE aggregate_type = TG_ARGV[0] AND aggregate_id = key
          AND aggregate_sequence > old_version AND aggregate_sequence <= new_version
    ) THEN
        RAISE restrict_violation USING
            MESSAGE = format('%s %s goes from version %s to %s, but that change has no event',
                             TG_ARGV[0], key, old_version, new_version),
            HINT = 'Append one event for each new version, in the same transaction.';
    END IF;
    RETURN NULL;
END
$$;

-- The stream that this outbox publishes to. The service writes the row, so that outbox-relay and
-- outboxctl need no setting for the stream.
CREATE TABLE outbox_source (
    only_row       boolean PRIMARY KEY DEFAULT true,
    stream         text    NOT NULL,
    subject_prefix text    NOT NULL,
    source         text    NOT NULL,

    CONSTRAINT outbox_source_has_one_row CHECK (only_row)
);

-- Checks CloudEvents extensions by the same rules as in Rust. Returns them as strings, without the
-- null ones.
CREATE FUNCTION outbox_checked_headers(headers jsonb) RETURNS jsonb LANGUAGE plpgsql IMMUTABLE AS $$
DECLARE
    is_invalid boolean;
    strings    jsonb;
BEGIN
    IF jsonb_typeof(headers) IS DISTINCT FROM 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'headers must be a JSON object';
    END IF;
    SELECT count(*) FILTER (WHERE name NOT IN ('correlationid', 'traceparent')) > 16 OR bool_or(
               name !~ '^[a-z0-9]+$' OR length(name) > 64
               OR jsonb_typeof(headers -> name) IN ('object', 'array') OR octet_length(value) > 1000
               OR name IN ('specversion', 'id', 'source', 'type', 'time', 'subject', 'data', 'datacontenttype',
                           'sequence', 'aggregatetype', 'dataschemaversion')),
           coalesce(jsonb_object_agg(name, value) FILTER (WHERE value IS NOT NULL), '{}')
    INTO is_invalid, strings
    FROM jsonb_each_text(headers) AS header (name, value);
    IF is_invalid THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'an event has up to 16 extensions, each with an unreserved name of a-z and 0-9 and a scalar of up to 1,000 bytes';
    END IF;
    RETURN strings;
END
$$;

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

-- Appends one event from SQL: from psql, a trigger, or a program in any language. Call it in the
-- transaction of the change. It returns the event's id.
--
-- The function has a search_path of its own, because `shop.outbox_append(…)` must write to `shop`
-- whatever the caller's search_path is. In this file, `public` stands for the schema in which you
-- have run the migrations.
CREATE FUNCTION outbox_append(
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
RETURNS uuid LANGUAGE plpgsql SET search_path = public AS $$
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

----------------------------------------------------------------------------------------------------
-- 2. The relay
--
-- The relay claims events, publishes them, and marks them as published. The claim and the mark are
-- functions, because a function carries planner settings without another round trip, also through a
-- pooler. Without the settings:
--
-- 1. A table is nearly empty, so PostgreSQL plans a sequential scan, and caches that plan.
-- 2. A burst adds 100,000 rows. The plan stays until autovacuum has analyzed the table.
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

-- Marks events as published, unless their lease or the stream epoch has changed since the claim (see
-- `outbox_stream_epoch` in part 5). Returns each marked event with its age in seconds.
--
-- The function forces a generic plan, so that each connection plans its statement only once.
-- PostgreSQL's generic plan assumes that an array has ten elements, so a custom plan for an array of
-- one element always looks cheaper, and PostgreSQL would plan the statement again on every call. In
-- a quiet system, where events come one by one, that planning takes longer than the statement.
CREATE FUNCTION outbox_mark_published(ids uuid[], own_lease_id uuid, stream_sequences bigint[], claim_epoch bigint)
RETURNS TABLE (event_id uuid, seconds float8)
LANGUAGE plpgsql SET enable_seqscan = off SET enable_bitmapscan = off SET jit = off
SET plan_cache_mode = force_generic_plan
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

-- The names of the replication slot and the publication, for a relay that uses CDC. Slot names are
-- unique in a server and publication names in a database, so each outbox needs its own.
CREATE FUNCTION outbox_cdc_names(OUT schema name, OUT slot name, OUT publication name) LANGUAGE sql STABLE AS $$
    SELECT nspname,
           concat_ws('_', 'outbox', db.oid, CASE WHEN nspname <> 'public' THEN namespace.oid END),
           concat_ws('_', 'outbox_events', nullif(nspname, 'public'))
    FROM pg_database db, pg_namespace namespace
    WHERE datname = current_database()
      AND namespace.oid = (SELECT relnamespace FROM pg_class WHERE oid = to_regclass('outbox_events'))
$$;

----------------------------------------------------------------------------------------------------
-- 3. The inbox
--
-- The inbox records what each consumer has done with the events that it was sent. An event is
-- recorded in the transaction of its effect, which is what makes a second delivery harmless.
--
-- In all of these tables, `consumer` is the name of the subscription, and `source` names the service
-- that has produced the event.

-- The events that have taken effect. Retention deletes the old rows.
CREATE TABLE processed_events (
    consumer           text        NOT NULL,
    event_id           uuid        NOT NULL,
    processed_at       timestamptz NOT NULL DEFAULT now(),
    -- The aggregate and the sequence of the event. If another event arrives with the same sequence,
    -- that event is a conflict and not a duplicate. These columns are NULL for a conflicting event
    -- that an operator has discarded.
    source             text,
    aggregate_type     text        COLLATE "C",
    aggregate_id       text        COLLATE "C",
    aggregate_sequence bigint,
    -- The message's position in the stream. When the stream no longer has the message, this column
    -- shows the reconciler that the message was consumed in time.
    stream_sequence    bigint,
    -- True if the subscription has ignored the event's type, so that the event only took its
    -- sequence. You may add the handler later, and an operator could then no longer tell.
    is_skipped         boolean     NOT NULL DEFAULT false,

    PRIMARY KEY (event_id, consumer)
);

CREATE INDEX processed_events_of_aggregate ON processed_events (aggregate_id, aggregate_sequence);

-- For retention.
CREATE INDEX processed_events_oldest ON processed_events (processed_at);

-- The last event of each aggregate that has taken effect. If `last_sequence` is 2 for order 42, then
-- event 3 is next, event 4 must wait, and event 2 is a duplicate. The row is also the aggregate's
-- lock.
--
-- An aggregate's row is never deleted, because it still catches a late duplicate after retention has
-- deleted the event's row in `processed_events`.
CREATE TABLE inbox_sequences (
    consumer        text   NOT NULL,
    source          text   NOT NULL,
    aggregate_type  text   COLLATE "C" NOT NULL,
    aggregate_id    text   COLLATE "C" NOT NULL,
    last_sequence   bigint NOT NULL,
    -- That event's id, and when its producer appended it. They tell a conflict from a duplicate when
    -- `processed_events` no longer has the event.
    last_event_id   uuid,
    last_event_time timestamptz,
    -- An operator has erased the events up to this one, so a rebuild starts after it.
    erased_sequence bigint NOT NULL DEFAULT 0,

    PRIMARY KEY (aggregate_id, aggregate_type, source, consumer),
    CONSTRAINT inbox_sequences_are_not_negative CHECK (last_sequence >= 0)
)
WITH (fillfactor = 80);

-- The events that must wait. If the broker held them, its limit of unacknowledged messages would fill
-- up, and stop every aggregate. The column `reason` is the state, and says what the event waits for:
-- an earlier event of its aggregate (gap), its first attempt (ready), or its next attempt (retry). An
-- event can begin in any of these states.
--
--     gap --- its predecessor takes effect ---> ready --- it fails ---> retry <---+ it fails again
--                                                 |                      |  +-----+
--                                                 +------> deleted <-----+
--                                          it takes effect, or becomes a dead letter
CREATE TABLE parked_events (
    consumer               text        NOT NULL,
    event_id               uuid        NOT NULL,
    source                 text        NOT NULL,
    aggregate_type         text        COLLATE "C" NOT NULL,
    aggregate_id           text        COLLATE "C" NOT NULL,
    aggregate_sequence     bigint      NOT NULL,
    -- These two select the handler.
    event_type             text        NOT NULL,
    event_version          bigint      NOT NULL DEFAULT 1,

    -- The message as it arrived.
    stream_sequence        bigint,
    subject                text        NOT NULL,
    headers                jsonb       NOT NULL,
    payload                bytea       NOT NULL,

    reason                 text        NOT NULL,
    -- All failures, and those among them that count towards a dead letter.
    failures               int         NOT NULL DEFAULT 0,
    attempts               int         NOT NULL DEFAULT 0,
    -- When the event is due, or when its lease ends. NULL behind a gap, so that no poll ever reads
    -- an event that cannot be applied yet.
    next_attempt_at        timestamptz,
    -- When next_attempt_at was set. If it is in the future, the clock went back.
    scheduled_at           timestamptz NOT NULL DEFAULT now(),
    -- Set while an instance has the event in flight. Only that instance renews the lease.
    lease_id               uuid,
    -- For a gap: the previous event is neither parked nor a dead letter. It is stored so that a
    -- gauge finds the few real gaps without reading all events that wait behind a retry.
    is_predecessor_missing boolean     NOT NULL DEFAULT false,
    parked_at              timestamptz NOT NULL DEFAULT now(),
    last_error             text,
    -- For operators: the end of the handler's pause, if the event was last parked during one.
    paused_until           timestamptz,

    PRIMARY KEY (event_id, consumer),
    CONSTRAINT parked_events_reason_is_known CHECK (reason IN ('gap', 'ready', 'retry')),
    CONSTRAINT parked_events_attempts_are_not_negative CHECK (attempts >= 0)
);

-- The parked loop retries events from *queues*. A queue holds the events of one type and version
-- that have failed equally often, and is one range of this index. So the loop never reads past
-- events that it cannot take.
CREATE INDEX parked_events_queues
    ON parked_events (consumer, event_type, event_version, failures, next_attempt_at)
    WHERE next_attempt_at IS NOT NULL;

-- Finds the events that were scheduled before the clock went back.
CREATE INDEX parked_events_scheduled ON parked_events (scheduled_at);

-- Finds an event's predecessor and its successor.
CREATE INDEX parked_events_of_aggregate ON parked_events (aggregate_id, aggregate_sequence);

-- These two are for the gauges.
CREATE INDEX parked_events_by_reason ON parked_events (consumer, reason, parked_at);
CREATE INDEX parked_events_after_gap ON parked_events (consumer, parked_at)
    WHERE is_predecessor_missing;

-- The messages that a consumer has given up on. An operator retries or discards them.
CREATE TABLE dead_letters (
    dead_letter_id     uuid        PRIMARY KEY,
    consumer           text        NOT NULL,
    -- The identity columns are NULL for a malformed message.
    event_id           uuid,
    source             text,
    aggregate_type     text        COLLATE "C",
    aggregate_id       text        COLLATE "C",
    aggregate_sequence bigint,
    event_type         text,
    -- The position in the stream identifies a malformed message.
    stream             text,
    stream_sequence    bigint,
    subject            text        NOT NULL,
    headers            jsonb       NOT NULL,
    payload            bytea       NOT NULL,
    reason             text        NOT NULL,
    attempts           int         NOT NULL DEFAULT 0,
    dead_at            timestamptz NOT NULL DEFAULT now()
);

-- A redelivery of a dead letter changes nothing.
CREATE UNIQUE INDEX dead_letters_one_per_event ON dead_letters (consumer, event_id) WHERE event_id IS NOT NULL;

CREATE UNIQUE INDEX dead_letters_one_per_message
    ON dead_letters (consumer, stream, stream_sequence) WHERE event_id IS NULL;

CREATE INDEX dead_letters_of_aggregate ON dead_letters (aggregate_id, aggregate_sequence);
CREATE INDEX dead_letters_of_event ON dead_letters (event_id);

-- The next three functions carry planner settings for the reason that part 2 gives. The inbox must
-- not change those of a handler's whole transaction, because your own statements run there too.
-- A function's SET clause ends when the function returns, so your statements never see it.

-- Returns the inbox state of each event, in the order of the arrays. It takes no lock.
--
-- Like `outbox_mark_published`, this function and the next keep one generic plan, and that plan must
-- stay good while its table grows. So both write `(consumer = consumer_name) IS TRUE`, a condition
-- that no index can serve. Without `IS TRUE`:
--
-- 1. parked_events is empty, so all its indexes look equally cheap. PostgreSQL picks the index
--    parked_events_by_reason, which begins with the consumer, and not the primary key.
-- 2. An outage parks 100,000 events.
-- 3. Until autovacuum has analyzed the table, every event reads all of those rows.
CREATE FUNCTION inbox_load(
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

-- Deletes the parked copies of these events, and wakes their successors. Returns true if there is a
-- successor.
--
-- No poll looks at an event behind a gap, so this function must miss none:
-- * The caller holds the locks on the aggregates. A successor is either parked already, or it waits
--   for the lock and then sees that it is next.
-- * A function takes a new snapshot, so it sees a successor that was parked while its caller waited
--   for those locks.
-- * A restored producer can give one sequence to two events. Both wake, and the second becomes a
--   conflict.
CREATE FUNCTION inbox_unpark(consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[])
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

----------------------------------------------------------------------------------------------------
-- 4. Subscriptions

-- What each running release of a service consumes. Two releases run side by side in every deploy and
-- rollback, and an instance must not skip an event that only the other release can handle. So each
-- release has its own row for a subscription, and keeps the row alive with a heartbeat.
CREATE TABLE inbox_subscriptions (
    consumer           text        NOT NULL,
    stream             text        NOT NULL,
    -- A hash of the columns from `filter` to `handlers`. Releases that declare the same share a row.
    declaration        text        NOT NULL DEFAULT '',
    filter             text        NOT NULL DEFAULT '>',
    is_ordered         boolean     NOT NULL DEFAULT true,
    -- NULL if the subscription starts at the beginning of the stream.
    start_time         timestamptz,
    has_external_calls boolean     NOT NULL DEFAULT false,
    projection_tables  text[]      NOT NULL DEFAULT '{}',
    -- Event types with their versions, such as 'OrderCreated v1'.
    handlers           text[]      NOT NULL DEFAULT '{}',
    -- The first and the last heartbeat of an unbroken series.
    running_since      timestamptz NOT NULL DEFAULT now(),
    heartbeat_at       timestamptz NOT NULL DEFAULT now(),

    PRIMARY KEY (consumer, stream, declaration)
);

-- The event types that any release of a subscription has handled, or that an operator has told it to
-- ignore. An event of a type that was handled once waits for a handler, even if the running release
-- ignores the type. Otherwise a rollback would skip it for good. The rows never expire.
CREATE TABLE inbox_event_types (
    consumer   text    NOT NULL,
    -- The subject filter of an unordered subscription counts as a type too, such as 'subject crm.>'.
    event_type text    NOT NULL,
    -- Set by `outboxctl ignore`, and cleared when a release registers a handler.
    is_ignored boolean NOT NULL DEFAULT false,

    PRIMARY KEY (consumer, event_type)
);

-- When a subscription with `Start::Now` first ran. Without this row, each restart would move its
-- start forward.
CREATE TABLE inbox_starts (
    consumer   text        PRIMARY KEY,
    start_time timestamptz NOT NULL
);

-- A projection that `outboxctl rebuild` has emptied. The row stays until the service has applied the
-- stream again.
CREATE TABLE inbox_rebuilds (
    consumer      text   PRIMARY KEY,
    -- New for each rebuild, so that an instance which is still busy with an earlier rebuild cannot
    -- record its progress here.
    rebuild_id    uuid   NOT NULL DEFAULT gen_random_uuid(),
    -- The stream sequence at which the rebuild goes on.
    next_sequence bigint NOT NULL
);

-- The messages that a service has scheduled for itself. When a timeout is due, its message moves to
-- `parked_events`, so that it gets the same retries as an event. Its row stays here until its handler
-- commits, so that the timeout can still be cancelled.
--
--     scheduled --- it is due ---> parked --- its external call starts ---> started
--         |                          |                                         |
--         | cancelled                | cancelled, or handled                   | handled
--         +---------------------> deleted <------------------------------------+
CREATE TABLE inbox_timeouts (
    event_type text        NOT NULL,
    -- What the timeout is about, such as the id of a reservation.
    key        text        COLLATE "C" NOT NULL,
    event_id   uuid        PRIMARY KEY,
    due_at     timestamptz NOT NULL,
    -- Both are NULL once the message has moved to parked_events.
    headers    jsonb,
    payload    bytea,
    -- The external call has started, so the other system may have acted. The timeout can no longer
    -- be cancelled or replaced, and frees its key for the next timeout.
    is_started boolean     NOT NULL DEFAULT false
);

-- A new timeout replaces the one that has the same key and type.
CREATE UNIQUE INDEX inbox_timeouts_one_per_key ON inbox_timeouts (key, event_type)
    WHERE NOT is_started;

CREATE INDEX inbox_timeouts_due ON inbox_timeouts (due_at) WHERE payload IS NOT NULL;

----------------------------------------------------------------------------------------------------
-- 5. Recovery
--
-- A broker or a database can come back without something that it had acknowledged. The reconciler
-- finds such a loss by comparing the database with its streams.

-- Returns the *database epoch*, a value that changes whenever the database may have been restored:
-- the server has restarted, another database has taken this name, or a dump has replaced the tables.
CREATE FUNCTION database_epoch() RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT format('%s %s %s', extract(epoch FROM pg_postmaster_start_time()), oid, to_regclass('outbox_events')::oid)
            FROM pg_database WHERE datname = current_database());
END
$$;

-- Returns the database's *lineage*, a value that a restart keeps and that a restore or a failover
-- changes. A promoted standby and a recovery from the WAL archive begin a new timeline, and a dump goes
-- into new files, often on another server. Only a copy of the server's files keeps the lineage.
--
-- Returns NULL if the server hides these facts, so that every restart counts as a possible restore.
CREATE FUNCTION database_lineage() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        -- The name of a WAL file begins with the timeline. pg_control_checkpoint() has the timeline too,
        -- but keeps the old one for minutes after a promotion.
        SELECT format('%s %s %s %s', system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
                      oid, pg_relation_filenode('outbox_reconciled_epoch'))
        FROM pg_control_system(), pg_database WHERE datname = current_database()
    );
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    RETURN NULL;
END
$$;

-- The state of the write barrier, in one row on which all processes agree. A new database epoch
-- closes the barrier, which means that only new aggregates may be written until `epoch` has caught
-- up with database_epoch():
--
--     closed --- the outbox is compared ---> compared --- each repair was tried ---> open
--        |       with its stream                                                      ^
--        +------ after a plain restart, the broker stays away for 30 seconds ---------+
CREATE TABLE outbox_reconciled_epoch (
    only_row               boolean     PRIMARY KEY DEFAULT true CHECK (only_row),
    -- The epoch in which the barrier is open. In a new database the column is NULL, which lets all
    -- writes pass until a reconciler starts.
    epoch                  text,
    -- The last epoch in which a reconciler has read the stream to its end, and when it did so.
    compared_epoch         text,
    compared_at            timestamptz,
    -- Until this time, a relay may still publish an event that it had claimed before the epoch
    -- began, so the reconciler goes on reading the stream.
    scan_until             timestamptz,
    -- The epoch whose comparison waits for the broker, and since when it has made no progress.
    waiting_epoch          text,
    waiting_since          timestamptz,
    -- True if the service has chosen `LossScope::AllWrites`. Otherwise a loss stops only the
    -- aggregates that it touched.
    loss_blocks_all_writes boolean     NOT NULL DEFAULT false,
    -- True if the service has repairers. A separate relay has none, so after a loss it must leave
    -- the last step to the service.
    has_repairers          boolean     NOT NULL DEFAULT false,
    -- The database_lineage() in which the barrier was last open. If it is still the same in a new epoch,
    -- the server has only restarted.
    lineage                text
);

INSERT INTO outbox_reconciled_epoch DEFAULT VALUES;

-- The write barrier, which runs in every transaction that appends or consumes. Without it:
--
-- 1. A restore loses event 3 of an aggregate, which consumers have applied.
-- 2. The application changes the aggregate, and appends another event 3.
--
-- Once the reconciler has put the lost event back into the outbox, the outbox's unique constraint
-- refuses step 2, so the barrier can open for the other aggregates.
--
-- `writer` is application, new_aggregates, handler or repairer.
CREATE FUNCTION outbox_check_write(writer text) RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    is_unreconciled   boolean;
    blocks_all_writes boolean;
    has_lost_changes  boolean;
BEGIN
    SELECT epoch <> database_epoch(), loss_blocks_all_writes,
           loss_blocks_all_writes AND EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
    INTO is_unreconciled, blocks_all_writes, has_lost_changes
    FROM outbox_reconciled_epoch;
    -- A new aggregate cannot have lost anything. But if a rule of the application spans aggregates,
    -- it could conflict with a lost one.
    IF writer = 'new_aggregates' AND blocks_all_writes THEN
        writer := 'application';
    END IF;
    IF is_unreconciled AND writer IN ('application', 'handler') THEN
        RAISE SQLSTATE 'OB001' USING MESSAGE = 'the database is not reconciled with its stream yet',
            HINT = 'It has restarted or was restored. Start the service or outbox-relay, and retry.';
    END IF;
    -- Handlers and repairers may write, because they make the lost changes again.
    IF has_lost_changes AND writer = 'application' THEN
        RAISE SQLSTATE 'OB002' USING MESSAGE = 'a restore lost published changes: see outboxctl incidents list';
    END IF;
    -- Otherwise a crash could remove a commit whose event is published, or whose message is
    -- acknowledged.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END
$$;

-- The same check for a transaction that the library has not begun, and so cannot begin again. This
-- function waits up to ten seconds for the reconciler.
--
-- Such a transaction keeps its connection and its locks while it waits. If every append waited:
--
-- 1. PostgreSQL restarts, and ten appends wait on the ten connections of the application's pool.
-- 2. The application's reads and its repairers get no connection. Behind a pooler, the waiting
--    appends may also hold every connection that the reconciler could use.
-- 3. The appends fail and their clients retry, so the barrier stays closed.
--
-- So only two appends wait, and the others fail at once.
CREATE FUNCTION outbox_write_barrier() RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    has_place boolean := false;
BEGIN
    FOR attempt IN 1..100 LOOP
        EXIT WHEN NOT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> database_epoch());
        -- Each place is an advisory lock. It ends with the transaction, so it also works through a
        -- pooler. The table's oid keeps the outboxes of different schemas apart.
        FOR place IN 1..2 LOOP
            EXIT WHEN has_place;
            has_place := pg_try_advisory_xact_lock('outbox_reconciled_epoch'::regclass::int, place);
        END LOOP;
        EXIT WHEN NOT has_place;
        -- Give up if another transaction waits for one of our locks. It may be the repairer of our
        -- row. And clients that queue for that row would fill the pool without ever getting here.
        EXIT WHEN EXISTS (SELECT FROM pg_locks WHERE NOT granted AND pg_backend_pid() = ANY (pg_blocking_pids(pid)));
        PERFORM pg_sleep(0.1);
    END LOOP;
    PERFORM outbox_check_write('application');
END
$$;

-- The events that a restore has lost, and that the reconciler has copied from the stream back into
-- the outbox.
CREATE TABLE recovered_events (
    event_id    uuid        PRIMARY KEY,
    found_at    timestamptz NOT NULL DEFAULT now(),
    -- NULL while the business rows lack the event's change. Set when a handler or a repairer has made
    -- the change again, or when an operator has resolved the incident.
    resolved_at timestamptz
);

CREATE INDEX recovered_events_open ON recovered_events (event_id) WHERE resolved_at IS NULL;

-- Returns the event of this aggregate and sequence, or no row. It can run in a handler's transaction,
-- so it carries its own planner settings, like the functions of the inbox.
CREATE FUNCTION outbox_event_at(type text, key text, sequence bigint)
RETURNS SETOF outbox_events LANGUAGE plpgsql STABLE ROWS 1 SET enable_seqscan = off SET jit = off AS $$
BEGIN
    RETURN QUERY
    SELECT * FROM outbox_events WHERE (aggregate_type, aggregate_id, aggregate_sequence) = (type, key, sequence);
END
$$;

-- Fails if another event has the sequence of one of these events. The error tells you whether a
-- restore has lost a change, so that you should retry later, or whether your application has used a
-- sequence twice.
CREATE FUNCTION outbox_ensure_sequences_are_free(ids uuid[], types text[], keys text[], sequences bigint[])
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    taken record;
BEGIN
    SELECT event.*, EXISTS (SELECT FROM recovered_events WHERE event_id = holder.event_id AND resolved_at IS NULL) AS is_lost
    INTO taken
    FROM unnest(ids, types, keys, sequences) AS event (id, type, key, sequence)
    CROSS JOIN outbox_event_at(event.type, event.key, event.sequence) AS holder
    WHERE holder.event_id <> event.id;
    IF NOT FOUND THEN
        RETURN;
    END IF;
    IF taken.is_lost THEN
        RAISE SQLSTATE 'OB002'
            USING MESSAGE = format('the database has lost published changes of %s %s: see outboxctl incidents list', taken.type, taken.key);
    END IF;
    RAISE unique_violation
        USING MESSAGE = format('%s %s already has an event with sequence %s', taken.type, taken.key, taken.sequence),
              CONSTRAINT = 'outbox_events_one_event_per_version', TABLE = 'outbox_events';
END
$$;

-- Up to which message a stream and this database are known to be consistent. A restore rolls the
-- checkpoints back together with the data, so they stay true.
CREATE TABLE stream_checkpoints (
    -- The durable consumer; empty for the stream of this database's own outbox.
    reader      text        NOT NULL,
    stream      text        NOT NULL,
    sequence    bigint      NOT NULL,
    -- When the broker stored this message. If the message has another timestamp later, the stream
    -- was truncated or replaced.
    stored_at   timestamptz,
    -- The database epoch in which the checkpoint was recorded.
    epoch       text        NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT now(),

    PRIMARY KEY (reader, stream, sequence),
    CONSTRAINT stream_checkpoints_are_not_negative CHECK (sequence >= 0)
);

-- The *stream epoch*, which the reconciler raises whenever the stream may have lost messages. A relay
-- marks events only in the epoch of its claim, because an older ack may be for a message that is gone.
CREATE TABLE outbox_stream_epoch (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    epoch    bigint  NOT NULL DEFAULT 0
);

INSERT INTO outbox_stream_epoch DEFAULT VALUES;

-- Which events are gone for a good reason, and not because of a loss. This is a table of its own, so
-- that retention never waits for a relay's lock on the stream epoch.
CREATE TABLE outbox_retention_watermark (
    only_row        boolean     PRIMARY KEY DEFAULT true CHECK (only_row),
    -- The highest stream sequence that retention has deleted from the outbox.
    stream_sequence bigint      NOT NULL DEFAULT 0,
    -- Events that were published before this time may have expired from the stream. Without this
    -- column, they would look purged as soon as an administrator extends the stream's max_age.
    expired_before  timestamptz NOT NULL DEFAULT '-infinity',
    -- No event that was appended after this time has been deleted. `stream_sequence` alone cannot show
    -- that, because a backup may have counted it in a stream that has been replaced since.
    appended_until  timestamptz
);

INSERT INTO outbox_retention_watermark DEFAULT VALUES;

-- Keeps `appended_until` up to date, whichever program deletes the events.
CREATE FUNCTION outbox_deliveries_date_watermark() RETURNS trigger
LANGUAGE plpgsql SET search_path = public AS $$
DECLARE
    latest timestamptz;
BEGIN
    SELECT max(created_at) INTO latest FROM deleted
    WHERE stream_sequence <= (SELECT stream_sequence FROM outbox_retention_watermark);
    IF latest IS NOT NULL THEN
        UPDATE outbox_retention_watermark SET appended_until = greatest(appended_until, latest);
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER outbox_deliveries_date_watermark AFTER DELETE ON outbox_deliveries REFERENCING OLD TABLE AS deleted
    FOR EACH STATEMENT EXECUTE FUNCTION outbox_deliveries_date_watermark();

-- When a consumer first saw each database epoch.
--
-- A restore removes the rows that a handler has committed since the backup, including its records
-- of external calls. Every event that those calls were made for is older than the restore. So an
-- event that is older than first_seen_at of the current epoch may have been handled before, even if
-- the database shows no trace of that. `Received::earlier_calls` gives a handler this answer.
CREATE TABLE inbox_epochs (
    epoch         text        PRIMARY KEY DEFAULT database_epoch(),
    first_seen_at timestamptz NOT NULL DEFAULT now()
);

INSERT INTO inbox_epochs DEFAULT VALUES;

----------------------------------------------------------------------------------------------------
-- 6. Operators

-- The losses that the reconciler has found, which `outboxctl incidents` shows. An incident stays on
-- record after its repair.
CREATE TABLE data_loss_incidents (
    incident_id    uuid        PRIMARY KEY,
    -- See IncidentKind in outbox-core.
    kind           text        NOT NULL,
    stream         text        NOT NULL,
    -- The part of the stream that the loss concerns.
    first_sequence bigint      NOT NULL,
    last_sequence  bigint      NOT NULL,
    events         bigint      NOT NULL,
    -- The subscriptions that lack events. Empty if the incident concerns the whole stream.
    subscriptions  text[]      NOT NULL DEFAULT '{}',
    noticed_at     timestamptz NOT NULL DEFAULT now(),
    -- NULL while the loss is open: a program still repairs it, or an operator must decide.
    resolved_at    timestamptz,

    CONSTRAINT data_loss_incidents_sequences_are_a_range CHECK (first_sequence <= last_sequence),
    CONSTRAINT data_loss_incidents_events_are_not_negative CHECK (events >= 0)
);

-- All instances of a service notice the same loss, and record it once.
CREATE UNIQUE INDEX data_loss_incidents_one_open ON data_loss_incidents (kind, stream) WHERE resolved_at IS NULL;

-- The parked events whose predecessor is missing for no known reason. `outboxctl status` lists them,
-- and the gauge of the same name counts them.
CREATE VIEW inbox_gaps WITH (security_invoker) AS
SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence, parked_at
FROM parked_events event
WHERE is_predecessor_missing
  AND parked_at < now() - interval '10 seconds'
  -- Beyond the checkpoint, the predecessor may be in flight, however long its call has waited for a
  -- slot.
  AND NOT EXISTS (
      SELECT FROM stream_checkpoints WHERE reader = event.consumer HAVING max(sequence) < event.stream_sequence
  )
  -- A rebuild is about to deliver it.
  AND consumer NOT IN (SELECT consumer FROM inbox_rebuilds);

-- The audit log: what operators have done to this outbox and inbox through outboxctl. Retention
-- does not apply to it.
CREATE TABLE operator_actions (
    action_id     uuid        PRIMARY KEY,
    -- The name that the client has sent, which nothing verifies, and the role that has logged in.
    operator      text        NOT NULL,
    database_user text        NOT NULL DEFAULT session_user,
    started_at    timestamptz NOT NULL DEFAULT now(),
    -- NULL while the command runs, and for ever if it was killed. details then has its progress.
    ended_at      timestamptz,
    -- Such as 'requeue'.
    command       text        NOT NULL,
    event_count   bigint      NOT NULL DEFAULT 0,
    -- The request, and what it has changed. It has the whole message of a discarded event.
    details       jsonb       NOT NULL,
    -- A retry or a discard stores the messages of each aggregate in a row of their own, where an
    -- erasure finds them. The first row stands for the whole action, and the later rows point to it.
    part_of       uuid,

    CONSTRAINT operator_actions_event_count_is_not_negative CHECK (event_count >= 0),
    CONSTRAINT operator_actions_details_are_an_object CHECK (jsonb_typeof(details) = 'object')
);

CREATE INDEX operator_actions_newest ON operator_actions (started_at);

-- Finds the actions on an event or an aggregate, by its id or its key.
CREATE INDEX operator_actions_subjects ON operator_actions USING gin ((
    jsonb_path_query_array(details, '$.*.aggregate_id')
    || jsonb_path_query_array(details, '$.*.event_id')
    || jsonb_path_query_array(details, '$.event_ids[*]')
    || CASE command WHEN 'replay' THEN jsonb_path_query_array(details, '$.request.*[*]') ELSE '[]' END
));
CREATE INDEX operator_actions_whole ON operator_actions (started_at, action_id) WHERE part_of IS NULL;
CREATE INDEX operator_actions_parts ON operator_actions (part_of, action_id) WHERE part_of IS NOT NULL;
