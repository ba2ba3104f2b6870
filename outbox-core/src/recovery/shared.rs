//! Two databases that use one stream under the same name, such as production and a staging copy of
//! it.
//!
//! 1. Somebody starts the services on a dump of production, and forgets to change `NATS_URL`.
//! 2. Both copies pull from the same durable consumer, so each gets half of the messages.
//! 3. Both publish to the same stream, so staging's orders are charged for real.
//!
//! No process sees an error. But within an epoch a database loses nothing, so any difference from
//! its stream means that another database is at work. The checks open a `stream_shared` incident
//! for it, and repair nothing: they cannot tell which events are the real ones.

use sqlx::{FromRow, PgPool};

use crate::db::preflight::SetupError;
use crate::db::with_db_timeout;
use crate::telemetry::health::Health;

const COMPONENT: &str = "shared stream";

/// The database's epoch, and whether it shares a stream.
#[derive(Debug, FromRow)]
pub(crate) struct DatabaseState {
    pub epoch: String,
    /// The stream of an open `stream_shared` incident.
    shared_stream: Option<String>,
    /// Another database has written some of the recent checkpoints, so this one came from a dump.
    is_copy: bool,
}

impl DatabaseState {
    pub async fn read(db: &PgPool) -> sqlx::Result<Self> {
        with_db_timeout(sqlx::query_as(STATE).fetch_one(db)).await
    }

    /// Fails the health status for as long as the incident is open.
    pub fn report(&self, health: &Health) {
        match &self.shared_stream {
            Some(stream) => health.fail(
                COMPONENT,
                format!("another database uses {stream} under this service's name: see outboxctl incidents list"),
            ),
            None => health.recover(COMPONENT),
        }
    }

    /// Fails if this database is the newcomer on a shared stream. The original keeps running.
    pub fn ensure_original(&self) -> Result<(), SetupError> {
        match &self.shared_stream {
            Some(stream) if self.is_copy => Err(SetupError::Unsupported(format!(
                "this database is a copy, and its original uses the stream {stream} too: give the copy a NATS account of its \
                 own, then run outboxctl incidents resolve stream_shared"
            ))),
            _ => Ok(()),
        }
    }
}

/// An epoch is a start time and two object ids. A restart changes only the time, and so does a copy
/// of the data files. Checkpoint 0 never expires, so its age decides.
const STATE: &str = "
    SELECT database_epoch() AS epoch, incident.stream AS shared_stream,
           incident.stream IS NOT NULL AND EXISTS (
               SELECT FROM stream_checkpoints
               WHERE substring(epoch FROM ' .*') <> substring(database_epoch() FROM ' .*')
                 AND (sequence > 0 OR recorded_at > now() - interval '1 day')
           ) AS is_copy
    FROM (
        SELECT min(stream) AS stream FROM data_loss_incidents WHERE kind = 'stream_shared' AND resolved_at IS NULL
    ) incident";
