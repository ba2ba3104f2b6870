-- The outbox: the events that were committed together with their changes, and what the relay still
-- has to do for each of them.
--
-- An event is wide and never changes. Its delivery is narrow, and is updated at least twice: when
-- it is leased and when it is published. PostgreSQL copies the whole row on each update, so with
-- two tables the relay is 50 % faster than with one.

CREATE TABLE outbox_events (
    event_id           uuid        PRIMARY KEY,
    -- "C" compares bytes, which is faster than a language's rules and never changes with an
    -- upgrade.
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

-- A consumer may have applied the event already, and would never learn of a correction.
CREATE FUNCTION outbox_events_are_immutable() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'outbox event % must not be changed', OLD.event_id
        USING ERRCODE = 'restrict_violation', HINT = 'Append a new event instead.';
END
$$;

CREATE TRIGGER outbox_events_are_immutable BEFORE UPDATE ON outbox_events
    FOR EACH ROW EXECUTE FUNCTION outbox_events_are_immutable();

-- One row for each event. The statement that inserts the event inserts it too.
CREATE TABLE outbox_deliveries (
    event_id           uuid        PRIMARY KEY,
    -- Copied from the event, so that a claim finds its candidates in this table alone.
    aggregate_type     text        COLLATE "C" NOT NULL,
    aggregate_id       text        COLLATE "C" NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    created_at         timestamptz NOT NULL,

    -- Set after the broker's ack, together with the position that the ack names.
    published_at       timestamptz,
    stream_sequence    bigint,
    -- How often the event was requeued after the stream had lost it. It is part of the message id,
    -- because the broker may still know the earlier id and would drop the message.
    republished        int         NOT NULL DEFAULT 0,
    -- Set when only an operator can help. It holds back the later events of the aggregate.
    failed_at          timestamptz,
    -- All failed publishes. They set the backoff.
    retries            int         NOT NULL DEFAULT 0,
    -- Those for which the event may be at fault. An outage of the broker does not count.
    attempts           int         NOT NULL DEFAULT 0,
    next_attempt_at    timestamptz NOT NULL DEFAULT now(),
    -- When next_attempt_at or lock_until was set. If it is in the future, the clock went back.
    scheduled_at       timestamptz NOT NULL DEFAULT now(),
    -- The lease, which is no database lock: it outlives the transaction of the claim. locked_by
    -- names the relay for people. lease_id is new for each claim, and is the fencing token.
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

-- A foreign key would cost every append a lookup. Only a deletion needs the check.
CREATE FUNCTION outbox_events_keep_deliveries() RETURNS trigger
LANGUAGE plpgsql SET enable_seqscan = off SET jit = off AS $$
BEGIN
    IF EXISTS (SELECT FROM outbox_deliveries WHERE event_id = ANY (ARRAY(SELECT event_id FROM deleted))) THEN
        RAISE foreign_key_violation USING MESSAGE = 'an outbox event must not be deleted without its delivery';
    END IF;
    RETURN NULL;
END
$$;

CREATE TRIGGER outbox_events_keep_deliveries AFTER DELETE ON outbox_events REFERENCING OLD TABLE AS deleted
    FOR EACH STATEMENT EXECUTE FUNCTION outbox_events_keep_deliveries();

-- The last sequence of each aggregate whose sequences the library assigns. Never cleaned.
CREATE TABLE outbox_sequences (
    aggregate_type text   COLLATE "C" NOT NULL,
    aggregate_id   text   COLLATE "C" NOT NULL,
    last_sequence  bigint NOT NULL,

    PRIMARY KEY (aggregate_type, aggregate_id)
);

-- The row lock makes the transactions of one aggregate commit in sequence order.
CREATE FUNCTION outbox_next_sequence(aggregate_type text, aggregate_id text) RETURNS bigint LANGUAGE sql AS $$
    INSERT INTO outbox_sequences AS stored VALUES ($1, $2, 1)
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE SET last_sequence = stored.last_sequence + 1
    RETURNING last_sequence
$$;

-- The stream that this outbox publishes to, for outbox-relay and outboxctl.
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

-- Appends one event from SQL: from psql, a trigger, or a program in any language. Call it in the
-- transaction of the change. It returns the event's id.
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

-- `shop.outbox_append(…)` must write to `shop`, whatever the caller's search_path.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_append SET search_path = %I', current_schema());
    EXECUTE format('ALTER FUNCTION outbox_events_keep_deliveries SET search_path = %I', current_schema());
END
$$;
