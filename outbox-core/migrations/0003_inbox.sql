-- The inbox: what each consumer has done with the events that it was sent. It is written in the
-- transaction of the effect, which is what makes a second delivery harmless.

CREATE TABLE processed_events (
    consumer           text        NOT NULL,
    event_id           uuid        NOT NULL,
    processed_at       timestamptz NOT NULL DEFAULT now(),
    -- The sequence that the event took, so that another event under it is a conflict and not a
    -- duplicate. NULL for a conflicting event that an operator discarded.
    source             text,
    aggregate_type     text        COLLATE "C",
    aggregate_id       text        COLLATE "C",
    aggregate_sequence bigint,
    -- Shows that the message was consumed before the stream removed it.
    stream_sequence    bigint,

    PRIMARY KEY (event_id, consumer)
);

CREATE INDEX processed_events_of_aggregate ON processed_events (aggregate_id, aggregate_sequence);
-- For retention.
CREATE INDEX processed_events_oldest ON processed_events (processed_at);

-- The last event of each aggregate that took effect. Its row is also the aggregate's lock. It is
-- never deleted: retention removes old ids, and a later duplicate is recognised by its sequence.
CREATE TABLE inbox_sequences (
    consumer        text   NOT NULL,
    source          text   NOT NULL,
    aggregate_type  text   COLLATE "C" NOT NULL,
    aggregate_id    text   COLLATE "C" NOT NULL,
    last_sequence   bigint NOT NULL,
    -- That event's id, and when its producer appended it. They expose a conflict after retention.
    last_event_id   uuid,
    last_event_time timestamptz,
    -- An operator has erased the events up to this one, so a rebuild starts after it.
    erased_sequence bigint NOT NULL DEFAULT 0,

    PRIMARY KEY (aggregate_id, aggregate_type, source, consumer),
    CONSTRAINT inbox_sequences_are_not_negative CHECK (last_sequence >= 0)
)
WITH (fillfactor = 80);

-- Events that must wait. If the broker held them, its limit of unacknowledged messages would fill
-- up, and stop every aggregate. An event is in one of three states:
--
--   reason  it waits for                         next_attempt_at
--   gap     an earlier event of its aggregate    NULL, so that no poll ever reads it
--   ready   its first attempt                    when it is due, or the end of its lease
--   retry   its next attempt, after a failure    the same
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
    next_attempt_at        timestamptz,
    -- When next_attempt_at was set. If it is in the future, the clock went back.
    scheduled_at           timestamptz NOT NULL DEFAULT now(),
    -- The instance that has the event in flight. Only that one renews the lease.
    lease_id               uuid,
    -- For a gap: the previous event is neither parked nor a dead letter. It is stored so that a
    -- gauge finds the few real gaps without reading all events that wait behind a retry.
    is_predecessor_missing boolean     NOT NULL DEFAULT false,
    parked_at              timestamptz NOT NULL DEFAULT now(),
    last_error             text,

    PRIMARY KEY (event_id, consumer),
    CONSTRAINT parked_events_reason_is_known CHECK (reason IN ('gap', 'ready', 'retry')),
    CONSTRAINT parked_events_attempts_are_not_negative CHECK (attempts >= 0)
);

-- One range of this index is one queue of the parked loop, which therefore never reads past events
-- that it cannot take.
CREATE INDEX parked_events_queues
    ON parked_events (consumer, event_type, event_version, failures, next_attempt_at)
    WHERE next_attempt_at IS NOT NULL;
CREATE INDEX parked_events_scheduled ON parked_events (scheduled_at);
CREATE INDEX parked_events_of_aggregate ON parked_events (aggregate_id, aggregate_sequence);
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

-- What each running release consumes. Two releases run side by side in every deploy and rollback.
-- Each has its own row for a subscription, and keeps it alive with a heartbeat.
CREATE TABLE inbox_subscriptions (
    consumer           text        NOT NULL,
    stream             text        NOT NULL,
    -- A hash of the columns below. Releases that declare the same share a row.
    declaration        text        NOT NULL DEFAULT '',
    filter             text        NOT NULL DEFAULT '>',
    is_ordered         boolean     NOT NULL DEFAULT true,
    -- NULL for the beginning.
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

-- When a subscription that starts "now" first ran.
CREATE TABLE inbox_starts (
    consumer   text        PRIMARY KEY,
    start_time timestamptz NOT NULL
);

-- Messages that a service has scheduled for itself. A row stays until its handler commits, so that
-- it can still be cancelled.
CREATE TABLE inbox_timeouts (
    event_type text        NOT NULL,
    key        text        COLLATE "C" NOT NULL,
    event_id   uuid        PRIMARY KEY,
    due_at     timestamptz NOT NULL,
    -- NULL once the message has moved to parked_events.
    headers    jsonb,
    payload    bytea,
    -- Its external call has started, so the other system may have acted. It can no longer be
    -- cancelled or replaced, and frees its key for the next timeout.
    is_started boolean     NOT NULL DEFAULT false
);

CREATE UNIQUE INDEX inbox_timeouts_one_per_key ON inbox_timeouts (key, event_type)
    WHERE NOT is_started;
CREATE INDEX inbox_timeouts_due ON inbox_timeouts (due_at) WHERE payload IS NOT NULL;

-- A projection that outboxctl has emptied, until its service has applied the stream again.
CREATE TABLE inbox_rebuilds (
    consumer      text   PRIMARY KEY,
    -- Fences the progress of an earlier rebuild.
    rebuild_id    uuid   NOT NULL DEFAULT gen_random_uuid(),
    next_sequence bigint NOT NULL
);

-- The inbox state of each event, in the order of the arrays. It takes no lock. It is a function
-- for its planner settings: see the relay's migration.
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

-- Deletes the parked copies of these events, and wakes their successors. Returns true if there is a
-- successor.
--
-- Nothing else wakes an event behind a gap, so this must miss none:
-- * The caller holds the locks on the aggregates. A successor is either parked already, or it waits
--   for the lock and then sees that it is next.
-- * A function takes a new snapshot, so it sees a successor that was parked while its caller waited
--   for those locks.
-- * A restored producer can give one sequence to two events. Both wake, and the second becomes a
--   conflict.
CREATE FUNCTION inbox_unpark(consumer_name text, ids uuid[], sources text[], types text[], keys text[], sequences bigint[])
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
