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

/// Whether PostgreSQL takes a reader for a standby. It would then confirm commits that no real
/// standby has.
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

/// Creates the slot `name` on a replication connection, and returns the connection's process id.
/// The slot is temporary: it ends with the connection.
pub(crate) fn create_slot(name: &str) -> String {
    format!(
        "SELECT pg_backend_pid() FROM pg_create_logical_replication_slot('{name}', 'pgoutput', temporary => true)"
    )
}

/// The replication slot of a reader.
#[derive(Debug)]
#[non_exhaustive]
pub struct Slot {
    /// Its name, which each outbox of a server has for itself.
    pub name: String,
    /// The process of PostgreSQL that holds it: the other end of the reader's connection.
    pub pid: i32,
}

/// What a slot costs.
#[derive(Debug, Clone, FromRow)]
#[non_exhaustive]
pub struct SlotStatus {
    /// Retained WAL, in bytes.
    pub retained: i64,
    /// Replication lag, in bytes.
    pub lag_bytes: i64,
    /// Commits wait for a standby.
    pub is_synchronous: bool,
}

impl Slot {
    /// Queries the slot in the database of the outbox. `None` if it is gone, or if it is on another
    /// server.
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
