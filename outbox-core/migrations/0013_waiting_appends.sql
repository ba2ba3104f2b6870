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
--
-- Only release 0.2.0 passes arguments. It waits by itself if it passes an epoch.
CREATE OR REPLACE FUNCTION outbox_write_barrier(reconciled_epoch text DEFAULT NULL, is_handler boolean DEFAULT false)
RETURNS void LANGUAGE plpgsql AS $$
DECLARE
    has_place boolean := false;
BEGIN
    FOR attempt IN 1..100 LOOP
        EXIT WHEN reconciled_epoch IS NOT NULL
            OR NOT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> database_epoch());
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
    PERFORM outbox_check_write(CASE WHEN is_handler THEN 'handler' ELSE 'application' END);
END
$$;
