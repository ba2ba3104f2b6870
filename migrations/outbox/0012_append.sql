-- The last database epoch in which the outbox was compared with its stream. NULL until a reconciler has run.
CREATE TABLE outbox_reconciled_epoch (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    epoch    text
);
INSERT INTO outbox_reconciled_epoch DEFAULT VALUES;

-- Runs in every transaction that appends or consumes. Without it:
--
-- 1. A restore loses event 3 of an aggregate, which consumers have applied.
-- 2. The application changes the aggregate, and appends another event 3.
--
-- So it refuses writes until the reconciler has compared the outbox with its stream, and then for as long as published
-- changes are missing. Handlers may write in that second period, because they repeat the lost changes.
--
-- A process with a reconciler of its own passes the epoch that it has reconciled, and retries by itself.
CREATE OR REPLACE FUNCTION outbox_write_barrier(reconciled_epoch text DEFAULT NULL, is_handler boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    is_unreconciled  boolean;
    has_lost_changes boolean;
BEGIN
    -- A restart of PostgreSQL starts a new epoch too. The reconciler needs a few seconds to notice it.
    FOR attempt IN 1..100 LOOP
        SELECT coalesce(reconciled_epoch, (SELECT epoch FROM outbox_reconciled_epoch)) <> database_epoch(),
               EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
        INTO is_unreconciled, has_lost_changes;
        EXIT WHEN is_unreconciled IS NOT TRUE OR reconciled_epoch IS NOT NULL;
        PERFORM pg_sleep(0.1);
    END LOOP;
    IF is_unreconciled THEN
        RAISE SQLSTATE 'OB001' USING MESSAGE = 'the database is not reconciled with its stream yet',
            HINT = 'It has restarted or was restored. Start the service or outbox-relay, and retry.';
    END IF;
    IF has_lost_changes AND NOT is_handler THEN
        RAISE SQLSTATE 'OB002' USING MESSAGE = 'a restore lost published changes: see outboxctl incidents list';
    END IF;
    -- Otherwise a crash could remove a commit whose event is published, or whose message is acknowledged.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END
$$;

-- Checks CloudEvents extensions by the same rules as in Rust. Returns them as strings, without the null ones.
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

-- Appends one event from SQL: from psql, a trigger, or a program in any language. Call it in the transaction of the
-- change. It returns the event's id.
CREATE OR REPLACE FUNCTION outbox_append(
    aggregate_type     text,
    -- Stored as text: a UUID, a number or a string.
    aggregate_id       anycompatible,
    -- The version of a row that this transaction has locked. NULL lets the library assign the next sequence.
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

-- A foreign key would cost every append a lookup, whose cached plan can be a sequential scan. One statement writes both
-- rows, so only a deletion needs the check.
ALTER TABLE outbox_deliveries DROP CONSTRAINT outbox_deliveries_event_id_fkey;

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

-- `shop.outbox_append(…)` must write to `shop`, whatever the caller's search_path.
DO $$
BEGIN
    EXECUTE format('ALTER FUNCTION outbox_append SET search_path = %I', current_schema());
    EXECUTE format('ALTER FUNCTION outbox_events_keep_deliveries SET search_path = %I', current_schema());
END
$$;

-- Events that were published before this time may have expired from the stream. Without it, they would look purged as
-- soon as an administrator extends the stream's max_age.
ALTER TABLE outbox_retention_watermark ADD expired_before timestamptz NOT NULL DEFAULT '-infinity';
