-- The privileges of each role in a service's database. The role that migrates owns the tables, and
-- runs this after each migration. An administrator creates the roles and the database once,
-- as docs/postgres.md shows.

-- Otherwise psql would exit with 0 although the transaction has been rolled back.
\set ON_ERROR_STOP on

SELECT current_database() AS database, current_database() || '_run' AS run, current_database() || '_relay' AS relay,
       current_database() || '_operate' AS operate, current_schema() AS schema \gset

-- Some statements below take back a part of what an earlier one has granted. Without the transaction, the
-- service could rewrite the audit log in between, and for good if this file failed there.
BEGIN;

REVOKE CONNECT, TEMPORARY ON DATABASE :"database" FROM PUBLIC;
GRANT CONNECT ON DATABASE :"database" TO :"run", :"relay", :"operate";
GRANT USAGE ON SCHEMA :"schema" TO :"run", :"relay", :"operate";

-- The service reads and writes rows of every table, and changes no table.
GRANT SELECT, INSERT, UPDATE, DELETE ON ALL TABLES IN SCHEMA :"schema" TO :"run";
GRANT USAGE ON ALL SEQUENCES IN SCHEMA :"schema" TO :"run";
-- Also for future tables, because the service may start right after it.
ALTER DEFAULT PRIVILEGES IN SCHEMA :"schema" GRANT SELECT, INSERT, UPDATE, DELETE ON TABLES TO :"run";
ALTER DEFAULT PRIVILEGES IN SCHEMA :"schema" GRANT USAGE ON SEQUENCES TO :"run";
REVOKE ALL ON _outbox_migrations, _sqlx_migrations, operator_actions FROM :"run";
-- It waits until the migrations of its release have run.
GRANT SELECT ON _outbox_migrations, _sqlx_migrations TO :"run";

-- The relay reads events and updates their deliveries. It appends none, and reads no table of the
-- service.
GRANT SELECT ON _outbox_migrations, outbox_events, outbox_source, stream_checkpoints TO :"relay";
GRANT SELECT, UPDATE ON outbox_deliveries, outbox_stream_epoch, outbox_retention_watermark TO :"relay";
GRANT SELECT, INSERT, UPDATE ON data_loss_incidents TO :"relay";

-- The operator reads everything, and repairs outbox and inbox. It writes no table of the service
-- itself, but the service handles any event that this role puts into parked_events.
GRANT SELECT ON ALL TABLES IN SCHEMA :"schema" TO :"operate";
GRANT INSERT, UPDATE ON processed_events, inbox_sequences, parked_events, outbox_retention_watermark,
    outbox_sequences, data_loss_incidents, inbox_event_types TO :"operate";
GRANT UPDATE ON outbox_deliveries, recovered_events TO :"operate";
GRANT DELETE ON outbox_deliveries, outbox_events, recovered_events, parked_events, dead_letters TO :"operate";
-- A retry or a discard locks its dead letters, for which PostgreSQL asks for UPDATE on some column.
GRANT UPDATE (attempts) ON dead_letters TO :"operate";
-- For erase, rebuild and discarded or cancelled timeouts. A rebuild also needs DELETE on the tables of its projection.
GRANT DELETE ON inbox_timeouts, processed_events, inbox_sequences, inbox_rebuilds TO :"operate";
GRANT INSERT ON inbox_rebuilds TO :"operate";

-- In the audit log, the operator cannot change who has run which command and when, or write an entry
-- under another role or an earlier time. It must update the other columns, because a long command records
-- its progress, and an erasure removes payloads from `details`.
--
-- A privilege on the whole table would override those on its columns, so the REVOKE removes any that
-- the role has.
REVOKE INSERT, UPDATE ON operator_actions FROM :"operate";
GRANT INSERT (action_id, operator, command, event_count, details, ended_at, part_of),
    UPDATE (event_count, details, ended_at) ON operator_actions TO :"operate";

COMMIT;
