-- When a consumer first saw each database epoch. The epoch changes when the database restarts or is
-- restored: see database_epoch().
--
-- A restore removes the rows that a handler has committed since the backup, including its records
-- of external calls. Every event that those calls were made for is older than the restore. So an
-- event that is older than first_seen_at of the current epoch may have been handled before, even if
-- the database shows no trace of that. `Received::earlier_calls` gives a handler this answer.
CREATE TABLE inbox_epochs (
    epoch         text        PRIMARY KEY DEFAULT database_epoch(),
    first_seen_at timestamptz NOT NULL DEFAULT now()
);
INSERT INTO inbox_epochs DEFAULT VALUES;
