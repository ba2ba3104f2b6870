-- Replaces the function of 0001: event types may have dots, and headers may have CloudEvents extensions.
CREATE OR REPLACE FUNCTION outbox_append(
    aggregate_type     text,
    -- Stored as text: a UUID, a number or a string.
    aggregate_id       anycompatible,
    -- NULL lets the library assign the next one.
    aggregate_sequence bigint,
    event_type         text,
    payload            jsonb,
    -- CloudEvents extensions, such as correlationid, traceparent and tenantid.
    headers            jsonb DEFAULT '{}',
    event_version      int   DEFAULT 1,
    event_id           uuid  DEFAULT NULL
)
RETURNS uuid
LANGUAGE plpgsql -- which keeps the plans of both statements for as long as the session lives
AS $$
DECLARE
    -- The time in milliseconds, the version of the UUID, and random digits.
    id       uuid := coalesce(event_id, (
                  lpad(to_hex(floor(extract(epoch FROM clock_timestamp()) * 1000)::bigint), 12, '0') || '7'
                  || right(replace(gen_random_uuid()::text, '-', ''), 19))::uuid);
    key      text := aggregate_id::text;
    sequence bigint;
    appended timestamptz;
BEGIN
    -- The same rules as in Rust.
    IF (octet_length($1) BETWEEN 1 AND 255 AND octet_length(key) BETWEEN 1 AND 255
        AND $1 || key !~ E'[\\x01-\\x1f\\x7f]') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'aggregate type and key must be 1 to 255 bytes without control characters';
    END IF;
    IF (length($4) <= 255 AND $4 ~ '^[!-~]+$' AND $4 !~ '[*>]') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'event type must be 1 to 255 visible ASCII characters without * and >';
    END IF;
    IF jsonb_typeof(headers) IS DISTINCT FROM 'object' THEN
        RAISE invalid_parameter_value USING MESSAGE = 'headers must be a JSON object';
    END IF;
    IF (SELECT count(*) FILTER (WHERE name NOT IN ('correlationid', 'traceparent')) > 16 OR bool_or(
            name !~ '^[a-z0-9]{1,64}$' OR jsonb_typeof(headers -> name) IN ('object', 'array') OR octet_length(value) > 1000
            OR name IN ('specversion', 'id', 'source', 'type', 'time', 'subject', 'data', 'datacontenttype',
                        'sequence', 'aggregatetype', 'dataschemaversion'))
        FROM jsonb_each_text(headers) AS header (name, value)) THEN
        RAISE invalid_parameter_value USING MESSAGE =
            'an event has up to 16 extensions, each with an unreserved name of a-z and 0-9 and a scalar of up to 1,000 bytes';
    END IF;
    SELECT coalesce(jsonb_object_agg(name, value), '{}') INTO headers
    FROM jsonb_each_text(headers) AS header (name, value) WHERE value IS NOT NULL;
    PERFORM outbox_write_barrier();
    sequence := coalesce($3, outbox_next_sequence($1, key));

    INSERT INTO outbox_events AS event
        (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version, payload, headers)
    VALUES (id, $1, key, sequence, $4, $7, $5, $6)
    RETURNING event.created_at INTO appended;

    INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
    VALUES (id, $1, key, sequence, appended);

    RETURN id;
END
$$;

-- When a subscription that starts "now" first ran.
CREATE TABLE inbox_starts (
    consumer   text        PRIMARY KEY,
    start_time timestamptz NOT NULL
);

-- What outboxctl must know about a subscription.
ALTER TABLE inbox_subscriptions
    ADD filter             text    NOT NULL DEFAULT '>',
    ADD is_ordered         boolean NOT NULL DEFAULT true,
    -- NULL for the beginning.
    ADD start_time         timestamptz,
    ADD has_external_calls boolean NOT NULL DEFAULT false,
    ADD projection_tables  text[]  NOT NULL DEFAULT '{}';

-- The subscriptions that lack events. Empty if the incident concerns the whole stream.
ALTER TABLE data_loss_incidents ADD subscriptions text[] NOT NULL DEFAULT '{}';

-- Messages that a service has scheduled for itself. A row stays until its handler commits, so that it can still be cancelled.
CREATE TABLE inbox_timeouts (
    event_type text        NOT NULL,
    key        text        COLLATE "C" NOT NULL,
    event_id   uuid        NOT NULL UNIQUE,
    due_at     timestamptz NOT NULL,
    -- NULL once the message has moved to parked_events.
    headers    jsonb,
    payload    bytea,

    PRIMARY KEY (key, event_type)
);

CREATE INDEX inbox_timeouts_due ON inbox_timeouts (due_at) WHERE payload IS NOT NULL;

-- A projection that outboxctl has emptied, until its service has applied the stream again.
CREATE TABLE inbox_rebuilds (
    consumer      text   PRIMARY KEY,
    -- Fences the progress of an earlier rebuild.
    rebuild_id    uuid   NOT NULL DEFAULT gen_random_uuid(),
    next_sequence bigint NOT NULL
);

-- An operator has erased the events up to this one, so a rebuild starts after it.
ALTER TABLE inbox_sequences ADD erased_sequence bigint NOT NULL DEFAULT 0;
