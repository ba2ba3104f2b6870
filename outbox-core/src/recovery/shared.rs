//! Two databases that use one stream under the same name, such as production and a staging copy.
//!
//! `peers` keeps a copy away, unless the copy starts while no instance of the original can answer.
//! Then no process sees an error. But within an epoch a database loses nothing, so any difference
//! from its stream means that another database is at work. The checks open a `stream_shared` incident
//! for the difference, and repair nothing, because they cannot tell which events are the real ones.

use sqlx::{FromRow, PgPool};

use crate::db::with_db_timeout;
use crate::telemetry::health::Health;

const COMPONENT: &str = "shared stream";

/// The database's epoch, and whether it shares a stream.
#[derive(Debug, FromRow)]
pub(crate) struct DatabaseState {
    pub database_epoch: String,
    /// The stream of an open `stream_shared` incident.
    shared_stream: Option<String>,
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
}

const STATE: &str = "
    SELECT database_epoch() AS database_epoch, min(stream) AS shared_stream
    FROM data_loss_incidents WHERE kind = 'stream_shared' AND resolved_at IS NULL";
