-- Recovery from data loss: the broker or a database comes back without something that it had
-- acknowledged.

-- An incident stays on record after its repair.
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

-- Changes whenever the database may have been restored: the server restarted, another database took
-- this name, or a dump replaced the tables.
CREATE FUNCTION database_epoch() RETURNS text LANGUAGE plpgsql STABLE AS $$
BEGIN
    RETURN (SELECT format('%s %s %s', extract(epoch FROM pg_postmaster_start_time()), oid, to_regclass('outbox_events')::oid)
            FROM pg_database WHERE datname = current_database());
END
$$;

-- Up to where a stream and this database are known to be consistent. A restore rolls the
-- checkpoints back too.
CREATE TABLE stream_checkpoints (
    -- The durable consumer; empty for the stream of this database's own outbox.
    reader      text        NOT NULL,
    stream      text        NOT NULL,
    sequence    bigint      NOT NULL,
    -- The broker's timestamp of this message. Another timestamp means that the stream was truncated
    -- or replaced.
    stored_at   timestamptz,
    epoch       text        NOT NULL,
    recorded_at timestamptz NOT NULL DEFAULT now(),

    PRIMARY KEY (reader, stream, sequence),
    CONSTRAINT stream_checkpoints_are_not_negative CHECK (sequence >= 0)
);

-- Events that a restore lost and the reconciler backfilled from the stream.
CREATE TABLE recovered_events (
    event_id    uuid        PRIMARY KEY,
    found_at    timestamptz NOT NULL DEFAULT now(),
    -- NULL while the business rows lack the change. Set when a handler repeats it, or by an
    -- operator.
    resolved_at timestamptz
);

CREATE INDEX recovered_events_open ON recovered_events (event_id) WHERE resolved_at IS NULL;

-- A relay marks events only in the epoch of its claim: an older ack may be for a message that the
-- stream has lost.
CREATE TABLE outbox_stream_epoch (
    only_row boolean PRIMARY KEY DEFAULT true CHECK (only_row),
    epoch    bigint  NOT NULL DEFAULT 0
);
INSERT INTO outbox_stream_epoch DEFAULT VALUES;

-- What is gone for a good reason. A table of its own, so that retention never waits for a relay.
CREATE TABLE outbox_retention_watermark (
    only_row        boolean     PRIMARY KEY DEFAULT true CHECK (only_row),
    -- The highest stream sequence that retention has deleted from the outbox.
    stream_sequence bigint      NOT NULL DEFAULT 0,
    -- Events that were published before this time may have expired from the stream. Without it,
    -- they would look purged as soon as an administrator extends the stream's max_age.
    expired_before  timestamptz NOT NULL DEFAULT '-infinity'
);
INSERT INTO outbox_retention_watermark DEFAULT VALUES;

-- The last database epoch in which the outbox was compared with its stream. NULL until a reconciler
-- has run.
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
-- So it refuses writes until the reconciler has compared the outbox with its stream, and then for
-- as long as published changes are missing. Handlers may write in that second period, because they
-- repeat the lost changes.
--
-- A process with a reconciler of its own passes the epoch that it has reconciled, and retries by
-- itself.
CREATE FUNCTION outbox_write_barrier(reconciled_epoch text DEFAULT NULL, is_handler boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    is_unreconciled  boolean;
    has_lost_changes boolean;
BEGIN
    -- A restart of PostgreSQL starts a new epoch too. The reconciler needs a few seconds to notice
    -- it.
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
    -- Otherwise a crash could remove a commit whose event is published, or whose message is
    -- acknowledged.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END
$$;

-- The parked events whose predecessor is missing for no known reason.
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
