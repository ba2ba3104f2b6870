//! SQL for the replication slot.

use sqlx::{FromRow, PgPool};

use super::timeout::with_follower_timeout;

/// The columns of `outbox.sql`.
#[derive(Debug, FromRow)]
pub(crate) struct Outbox {
    pub schema: String,
    pub slot: String,
    pub is_taken: bool,
    pub publication: String,
    pub create_publication: Option<String>,
    pub problem: Option<String>,
}

pub(crate) async fn find_outbox(db: &PgPool) -> Result<Outbox, sqlx::Error> {
    sqlx::query_as(include_str!("outbox.sql"))
        .fetch_one(db)
        .await
}

/// Returns true if `synchronous_standby_names` matches our reader, as `*` does. PostgreSQL would
/// then take the reader's confirmation for that of a standby, and a failover could lose commits
/// that were reported as replicated.
pub(crate) async fn is_standby(db: &PgPool) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(IS_STANDBY)
        .bind(APPLICATION)
        .fetch_one(db)
        .await
}

/// The application name of a reader's connection.
pub(crate) const APPLICATION: &str = "outbox-relay";

/// <https://www.postgresql.org/docs/current/runtime-config-replication.html#GUC-SYNCHRONOUS-STANDBY-NAMES>
const IS_STANDBY: &str = "
SELECT strpos(names, '*') > 0 OR strpos(lower(names), $1) > 0
FROM current_setting('synchronous_standby_names') AS names";

/// Returns the statement that creates the slot `name` and selects the connection's process id. Run
/// it on the replication connection, because a temporary slot ends with the session that made it.
pub(crate) fn create_slot(name: &str) -> String {
    format!(
        "SELECT pg_backend_pid() FROM pg_create_logical_replication_slot('{name}', 'pgoutput', temporary => true)"
    )
}

/// The replication slot of a reader.
#[derive(Debug)]
#[non_exhaustive]
pub struct Slot {
    /// The slot's name, which is different for each outbox on a server.
    pub name: String,
    /// The PostgreSQL process that serves the reader's connection, and holds the slot.
    pub pid: i32,
}

/// The state of a replication slot and of its server.
#[derive(Debug, Clone, FromRow)]
#[non_exhaustive]
pub struct SlotStatus {
    /// How many bytes of WAL PostgreSQL keeps for the slot.
    pub retained: i64,
    /// How many bytes of WAL the reader has not confirmed yet.
    pub lag_bytes: i64,
    /// True if the server uses synchronous replication, so that commits wait for a standby.
    pub is_synchronous: bool,
}

impl Slot {
    /// Looks the slot up in the outbox's database. Returns `None` if the slot is gone, or was
    /// created in another database.
    pub async fn status(&self, db: &PgPool) -> Result<Option<SlotStatus>, sqlx::Error> {
        let query = sqlx::query_as(FIND_SLOT)
            .bind(&self.name)
            .bind(self.pid)
            .fetch_optional(db);
        with_follower_timeout(query).await
    }
}

const FIND_SLOT: &str = "
SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint AS retained,
       pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint AS lag_bytes,
       current_setting('synchronous_standby_names') <> '' AS is_synchronous
FROM pg_replication_slots
WHERE slot_name = $1 AND active_pid = $2 AND database = current_database() AND restart_lsn IS NOT NULL";
