-- One rule for a new database epoch: until the outbox is compared with its stream and each repair
-- has been tried, only new aggregates may be written. If the broker stays away for 30 seconds, all
-- writes go on.

-- The one row of outbox_reconciled_epoch holds the state of the write barrier for every process.
-- Its column `epoch` is the epoch in which all writes are allowed.
ALTER TABLE outbox_reconciled_epoch
    -- The epoch whose comparison waits for the broker, and since when it has made no progress.
    ADD waiting_epoch text,
    ADD waiting_since timestamptz,
    -- The service has repairers. A separate relay has none, so it must leave the last step to the
    -- service.
    ADD has_repairers boolean NOT NULL DEFAULT false;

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
-- Only the previous release passes arguments. It waits by itself if it passes an epoch.
CREATE OR REPLACE FUNCTION outbox_write_barrier(reconciled_epoch text DEFAULT NULL, is_handler boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
BEGIN
    FOR attempt IN 1..100 LOOP
        EXIT WHEN reconciled_epoch IS NOT NULL
            OR NOT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> database_epoch());
        PERFORM pg_sleep(0.1);
    END LOOP;
    PERFORM outbox_check_write(CASE WHEN is_handler THEN 'handler' ELSE 'application' END);
END
$$;

-- The refusal of a second database is no longer stored, so nothing else would resolve it.
UPDATE data_loss_incidents SET resolved_at = now() WHERE kind = 'database_copied' AND resolved_at IS NULL;
