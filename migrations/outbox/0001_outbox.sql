-- The outbox: events that were committed together with the change they tell of, and what the
-- relay still has to do about each of them.
--
-- Two tables, because they live differently. An event is wide and never changes. Its delivery is
-- narrow and is updated two or three times (leased, published): keeping the payload out of those
-- updates measured half as fast again as one wide table.

CREATE TABLE outbox_events (
    event_id           uuid        PRIMARY KEY,
    aggregate_type     text        COLLATE "C" NOT NULL,
    aggregate_id       text        COLLATE "C" NOT NULL,
    -- The aggregate's version after the change: the order in which its events take effect.
    aggregate_sequence bigint      NOT NULL,
    event_type         text        NOT NULL,
    event_version      int         NOT NULL,
    payload            jsonb       NOT NULL,
    -- Correlation id and trace context, frozen when the event was appended.
    headers            jsonb       NOT NULL DEFAULT '{}',
    -- The wall clock and not the transaction's start: it is taken under the aggregate's lock, so
    -- that the events of one aggregate carry rising times.
    created_at         timestamptz NOT NULL DEFAULT clock_timestamp(),

    CONSTRAINT outbox_events_one_event_per_version UNIQUE (aggregate_type, aggregate_id, aggregate_sequence),
    CONSTRAINT outbox_events_sequence_starts_at_one CHECK (aggregate_sequence >= 1),
    CONSTRAINT outbox_events_version_starts_at_one CHECK (event_version >= 1),
    CONSTRAINT outbox_events_headers_are_an_object CHECK (jsonb_typeof(headers) = 'object')
);

-- A fact does not change. Whoever got it wrong appends another one.
CREATE FUNCTION outbox_events_are_immutable() RETURNS trigger LANGUAGE plpgsql AS $$
BEGIN
    RAISE EXCEPTION 'outbox event % must not be changed', OLD.event_id
        USING ERRCODE = 'restrict_violation', HINT = 'Append a new event instead.';
END
$$;

CREATE TRIGGER outbox_events_are_immutable BEFORE UPDATE ON outbox_events
    FOR EACH ROW EXECUTE FUNCTION outbox_events_are_immutable();

CREATE TABLE outbox_deliveries (
    event_id           uuid        PRIMARY KEY REFERENCES outbox_events,
    -- Copied from the event, so that a claim reads this table only.
    aggregate_type     text        COLLATE "C" NOT NULL,
    aggregate_id       text        COLLATE "C" NOT NULL,
    aggregate_sequence bigint      NOT NULL,
    created_at         timestamptz NOT NULL,

    published_at       timestamptz,
    -- The stream sequence in the broker's ack.
    stream_sequence    bigint,
    -- How often the event was requeued after the stream lost it. Part of the message id, because the broker may still
    -- know the earlier id and would drop the message.
    republished        int         NOT NULL DEFAULT 0,
    -- Set when only an operator can help; holds back the later events of its aggregate.
    failed_at          timestamptz,
    -- All failed publishes, for the backoff; and those among them that count against the event.
    retries            int         NOT NULL DEFAULT 0,
    attempts           int         NOT NULL DEFAULT 0,
    next_attempt_at    timestamptz NOT NULL DEFAULT now(),
    -- When next_attempt_at or lock_until was set. If this is in the future, the clock went back and both are void.
    scheduled_at       timestamptz NOT NULL DEFAULT now(),
    -- The lease. locked_by names the worker for people; lease_id is fresh for every claim and is
    -- the fence: a relay that lost its lease can change nothing.
    locked_by          text,
    lease_id           uuid,
    lock_until         timestamptz,
    last_error         text,

    CONSTRAINT outbox_deliveries_attempts_are_not_negative CHECK (attempts >= 0),
    CONSTRAINT outbox_deliveries_published_or_failed CHECK (published_at IS NULL OR failed_at IS NULL),
    CONSTRAINT outbox_deliveries_lease_is_whole CHECK (
        (locked_by IS NULL) = (lease_id IS NULL) AND (lease_id IS NULL) = (lock_until IS NULL)
    )
)
-- Room on the page for the leased version of every row, which is half as long again, and no index on
-- what a claim writes: so a claim is a heap-only update, which touches no index. With 70 two thirds of
-- them were not. (A mark never is: it takes the row out of the partial indexes below.)
WITH (fillfactor = 40, autovacuum_vacuum_scale_factor = 0.02, autovacuum_vacuum_cost_delay = 1);

-- Oldest first: where a claim looks for candidates. Published rows are not in it, so that it stays
-- as small as the backlog, however many events are retained.
--
-- Only a query that repeats the second condition can use it. Statistics usually say that nothing is
-- unpublished, and the planner would then scan this whole index in place of a lookup in the next one.
CREATE INDEX outbox_deliveries_unpublished ON outbox_deliveries (created_at)
    WHERE published_at IS NULL AND created_at >= '-infinity';

-- Is an earlier event of this aggregate still unpublished? One look-up per candidate.
CREATE INDEX outbox_deliveries_unpublished_aggregates
    ON outbox_deliveries (aggregate_type, aggregate_id, aggregate_sequence) WHERE published_at IS NULL;

-- Published longest ago: where retention looks. Written once for each event, at its right end.
CREATE INDEX outbox_deliveries_published ON outbox_deliveries (published_at) WHERE published_at IS NOT NULL;

-- The highest stream sequence is the high watermark, which each claim reads.
CREATE INDEX outbox_deliveries_stream_sequences ON outbox_deliveries (stream_sequence)
    WHERE stream_sequence IS NOT NULL;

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

-- Whose outbox this is, for programs that are not the service: relay and operator tools.
CREATE TABLE outbox_source (
    only_row       boolean PRIMARY KEY DEFAULT true,
    stream         text    NOT NULL,
    subject_prefix text    NOT NULL,
    source         text    NOT NULL,

    CONSTRAINT outbox_source_has_one_row CHECK (only_row)
);

-- Appends one event from SQL: from psql, a trigger, a program in another language, or a statement that also makes the
-- change. Call it in the transaction of the change, and hold the lock on the aggregate's row:
--
--     WITH paid AS (UPDATE orders SET status = 'paid', version = version + 1 WHERE id = … RETURNING id, version)
--     SELECT outbox_append('order', id, version, 'OrderPaid', jsonb_build_object('order_id', id)) FROM paid;
--
-- It returns the event's id. Without an id of its own, the event gets a UUIDv7.
CREATE FUNCTION outbox_append(
    aggregate_type     text,
    -- Stored as text: a UUID, a number or a string.
    aggregate_id       anycompatible,
    -- NULL lets the library assign the next one.
    aggregate_sequence bigint,
    event_type         text,
    payload            jsonb,
    -- The correlation id (correlationid) and the trace context (traceparent).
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
    IF (length($4) <= 255 AND $4 ~ '^[!-~]+$' AND $4 !~ '[.*>]') IS NOT TRUE THEN
        RAISE invalid_parameter_value USING MESSAGE = 'event type must be 1 to 255 visible ASCII characters without . * >';
    END IF;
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
