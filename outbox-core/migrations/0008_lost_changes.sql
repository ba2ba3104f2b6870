-- A loss blocks only the aggregates that it touched, and a process that starts is no new epoch.

ALTER TABLE outbox_reconciled_epoch
    -- The last epoch in which a reconciler has read the stream to its end, and when. The column
    -- `epoch` says less, because a reconciler also sets that column when the broker is unavailable.
    ADD compared_epoch text,
    ADD compared_at    timestamptz,
    -- Until this time, a relay may still publish an event that it had claimed before the epoch began.
    ADD scan_until     timestamptz,
    -- The application's choice: see LossScope in outbox-core.
    ADD loss_blocks_all_writes boolean NOT NULL DEFAULT false;

-- Runs in every transaction that appends or consumes. Without it:
--
-- 1. A restore loses event 3 of an aggregate, which consumers have applied.
-- 2. The application changes the aggregate, and appends another event 3.
--
-- So the barrier refuses writes until a reconciler has put the lost events back into the outbox.
-- From then on, the outbox's unique constraint refuses step 2, and other aggregates can change.
--
-- A process with a reconciler of its own passes the epoch that its reconciler has accepted, and
-- retries by itself.
CREATE OR REPLACE FUNCTION outbox_write_barrier(reconciled_epoch text DEFAULT NULL, is_handler boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    current_epoch   text := database_epoch();
    is_unreconciled boolean;
    is_blocked      boolean;
BEGIN
    -- A restart of PostgreSQL starts a new epoch too. The reconciler needs a few seconds to notice.
    FOR attempt IN 1..100 LOOP
        SELECT coalesce(reconciled_epoch, epoch) <> current_epoch AND compared_epoch IS DISTINCT FROM current_epoch,
               loss_blocks_all_writes AND EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
        INTO is_unreconciled, is_blocked
        FROM outbox_reconciled_epoch;
        EXIT WHEN is_unreconciled IS NOT TRUE OR reconciled_epoch IS NOT NULL;
        PERFORM pg_sleep(0.1);
    END LOOP;
    IF is_unreconciled THEN
        RAISE SQLSTATE 'OB001' USING MESSAGE = 'the database is not reconciled with its stream yet',
            HINT = 'It has restarted or was restored. Start the service or outbox-relay, and retry.';
    END IF;
    -- Handlers may write, because they repeat the lost changes.
    IF is_blocked AND NOT is_handler THEN
        RAISE SQLSTATE 'OB002' USING MESSAGE = 'a restore lost published changes: see outboxctl incidents list';
    END IF;
    -- Otherwise a crash could remove a commit whose event is published, or whose message is
    -- acknowledged.
    IF current_setting('synchronous_commit') = 'off' THEN
        PERFORM set_config('synchronous_commit', 'on', true);
    END IF;
END
$$;

-- Fails if another event has the sequence of one of these events. The error tells a lost change,
-- for which the caller should retry later, from a mistake in the application.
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
