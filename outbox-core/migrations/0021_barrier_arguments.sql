-- Removes two arguments that no caller passes. The previous release calls the function without them too.
DROP FUNCTION outbox_write_barrier(text, boolean);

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
