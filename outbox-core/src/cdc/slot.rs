//! The SQL around the replication slot of a reader: what must exist before it, and how much log it keeps.

use sqlx::{FromRow, PgPool};

use crate::database::with_db_timeout;

/// What an outbox has before its log is read.
#[derive(Debug, FromRow)]
pub(crate) struct Outbox {
    /// The name of its slot.
    pub slot: String,
    /// A reader has the slot.
    pub is_taken: bool,
    pub is_published: bool,
}

pub(crate) async fn find_outbox(db: &PgPool) -> Result<Outbox, sqlx::Error> {
    sqlx::query_as(FIND_OUTBOX).fetch_one(db).await
}

/// The name has the database's oid, because slots have one namespace for the whole server. So the name is also the
/// lock that keeps a second relay from reading the same outbox.
/// is_taken: a slot has this position when PostgreSQL has made it. Until then its reader reads nothing, and may fail.
const FIND_OUTBOX: &str = "
WITH outbox AS (
    SELECT 'outbox_' || oid AS slot
    FROM pg_database
    WHERE datname = current_database()
)
SELECT slot,
       EXISTS (
           SELECT FROM pg_replication_slots WHERE slot_name = slot AND confirmed_flush_lsn IS NOT NULL
       ) AS is_taken,
       EXISTS (
           SELECT FROM pg_publication, LATERAL pg_get_publication_tables(pubname) published
           WHERE pubname = 'outbox_events' AND pubinsert AND published.relid = to_regclass('outbox_events')
       ) AS is_published
FROM outbox";

/// Whether PostgreSQL takes a reader for a standby. It would then confirm commits that no real standby has.
pub(crate) async fn is_standby(db: &PgPool) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(IS_STANDBY).bind(APPLICATION).fetch_one(db).await
}

/// The application name of a reader's connection.
pub(crate) const APPLICATION: &str = "outbox-relay";

/// <https://www.postgresql.org/docs/current/runtime-config-replication.html#GUC-SYNCHRONOUS-STANDBY-NAMES>
const IS_STANDBY: &str = "
SELECT strpos(names, '*') > 0 OR strpos(lower(names), $1) > 0
FROM current_setting('synchronous_standby_names') AS names";

/// Makes the publication anew: it may be there without the table, because PostgreSQL takes a dropped table out of it.
/// Inserts only, because an update or delete of a published table would need a replica identity.
pub(crate) const CREATE_PUBLICATION: &str = "DROP PUBLICATION IF EXISTS outbox_events; \
CREATE PUBLICATION outbox_events FOR TABLE outbox_events WITH (publish = 'insert')";

/// Creates the slot `name` on a replication connection, and returns the connection's process id. The slot is
/// temporary: it ends with the connection.
pub(crate) fn create_slot(name: &str) -> String {
    format!("SELECT pg_backend_pid() FROM pg_create_logical_replication_slot('{name}', 'pgoutput', temporary => true)")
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
    /// Bytes of log that PostgreSQL keeps for it.
    pub kept: i64,
    /// Bytes of log that its reader has not read.
    pub unread: i64,
    /// Commits wait for a standby.
    pub is_synchronous: bool,
}

impl Slot {
    /// Looks for the slot in the database of the outbox. `None` if it is gone, or if it is on another server.
    pub async fn status(&self, db: &PgPool) -> Result<Option<SlotStatus>, sqlx::Error> {
        let finding = sqlx::query_as(FIND_SLOT).bind(&self.name).bind(self.pid).fetch_optional(db);
        with_db_timeout(finding).await
    }
}

const FIND_SLOT: &str = "
SELECT pg_wal_lsn_diff(pg_current_wal_lsn(), restart_lsn)::bigint AS kept,
       pg_wal_lsn_diff(pg_current_wal_lsn(), confirmed_flush_lsn)::bigint AS unread,
       current_setting('synchronous_standby_names') <> '' AS is_synchronous
FROM pg_replication_slots
WHERE slot_name = $1 AND active_pid = $2 AND database = current_database() AND restart_lsn IS NOT NULL";
