-- Tells a restart from a restore or a failover, so that only a restart opens the write barrier while the
-- broker is away.

-- Returns the database's *lineage*, a value that a restart keeps and that a restore or a failover
-- changes. A promoted standby and a recovery from the WAL archive begin a new timeline, and a dump goes
-- into new files, often on another server. Only a copy of the server's files keeps the lineage.
--
-- Returns NULL if the server hides these facts, so that every restart counts as a possible restore.
CREATE FUNCTION database_lineage() RETURNS text LANGUAGE plpgsql AS $$
BEGIN
    RETURN (
        -- The name of a WAL file begins with the timeline. pg_control_checkpoint() has the timeline too,
        -- but keeps the old one for minutes after a promotion.
        SELECT format('%s %s %s %s', system_identifier, left(pg_walfile_name(pg_current_wal_lsn()), 8),
                      oid, pg_relation_filenode('outbox_reconciled_epoch'))
        FROM pg_control_system(), pg_database WHERE datname = current_database()
    );
EXCEPTION WHEN insufficient_privilege OR feature_not_supported OR object_not_in_prerequisite_state THEN
    RETURN NULL;
END
$$;

ALTER TABLE outbox_reconciled_epoch ADD COLUMN lineage text;

-- If the barrier is closed, this database may be a backup that has just been restored.
UPDATE outbox_reconciled_epoch SET lineage = database_lineage() WHERE epoch = database_epoch();
