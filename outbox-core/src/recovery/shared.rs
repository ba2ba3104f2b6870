//! Reports that two databases use one stream under the same name. No process gets an error from
//! that:
//!
//! 1. Somebody starts a staging service on a copy of production's database, with production's
//!    broker.
//! 2. Both services pull from the same durable consumer, so each gets about half of the messages.
//! 3. Staging acknowledges its half, and production never applies those events.
//!
//! The checks notice it because a database loses nothing within one epoch. So if the inbox lacks a
//! message that was acknowledged in this epoch, or the outbox lacks an event that was appended in
//! it, another database must be at work. The checks then open a `stream_shared` incident. They
//! repair nothing, because they cannot tell which of the two databases is the real one.
//!
//! This module turns that incident into a failing health status, on every instance of the service.

use sqlx::{FromRow, PgPool};

use crate::db::with_db_timeout;
use crate::telemetry::health::Health;

const COMPONENT: &str = "shared stream";

/// What the reconciler reads from the database every few seconds: the current epoch, and whether a
/// stream is shared.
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

/// `min` makes the query return exactly one row, with NULL for the stream if no incident is open.
const STATE: &str = "
    SELECT database_epoch() AS database_epoch, min(stream) AS shared_stream
    FROM data_loss_incidents WHERE kind = 'stream_shared' AND resolved_at IS NULL";
