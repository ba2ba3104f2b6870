//! What a restart or a restore of the database means for an external call. You can read the main
//! path without this module.
//!
//! Before a handler calls another system, the handler often commits a record of the call, such as
//! "order 42 may have been charged". A restored backup lacks the records that were committed after
//! the backup was taken. The library cannot tell a restore from a restart, but both change the
//! database *epoch*, so the library protects a handler in two ways:
//!
//! - An event that is older than the current epoch may have had calls that nothing records.
//!   [`EarlierCalls`] tells the handler so.
//! - If the epoch changes between a call and its commit, the event is retried: see
//!   `consumer::restore_guard`.

use std::sync::Arc;
use std::time::Instant;

use sqlx::PgPool;
use time::OffsetDateTime;
use tokio::sync::Mutex;

use crate::db::batcher::{BatchError, Batcher};
use crate::db::{Timestamp, with_db_timeout};

/// Whether your database can tell you about the earlier calls for an event. You get it from
/// [`Received::earlier_calls`](crate::Received::earlier_calls).
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum EarlierCalls {
    /// Your database has everything that earlier calls for this event have committed. If you find
    /// no record of a call, there was no call.
    Recorded,
    /// The event may have been handled before, although your database shows no trace of that. Ask
    /// the other system what it has done before you repeat a call.
    ///
    /// You get this answer for an event that is older than the last restart or restore of the
    /// database, and for an event without a time, such as a timeout.
    MaybeUnrecorded {
        /// Every unrecorded call began before this instant. A list that you read from the other
        /// system after this instant can therefore serve all events with the same value.
        until: Instant,
    },
}

/// Remembers when the current database epoch began.
#[derive(Debug)]
pub(crate) struct EpochCache {
    db: PgPool,
    /// Concurrent reads of the epoch share one query. The parked loop starts dozens of retries at
    /// once. If each retry made its own query, the pool would open all its connections at the same
    /// moment, and new events would wait for that.
    reads: Batcher<(), String, sqlx::Error>,
    /// The latest epoch that this process has seen. The lock is held while a new epoch is recorded,
    /// so that a backlog of events makes that query only once.
    latest: Mutex<Option<EpochStart>>,
}

#[derive(Debug)]
pub(crate) struct EpochStart {
    database_epoch: String,
    /// When any instance first saw the epoch, on the database's clock.
    first_seen_at: OffsetDateTime,
    /// When this process first saw the epoch.
    noticed_at: Instant,
}

impl EpochCache {
    pub fn new(db: PgPool) -> Self {
        let shared = db.clone();
        let reads = Batcher::spawn(move |callers: Vec<()>| {
            let db = shared.clone();
            async move { Ok(vec![read_epoch(&db).await?; callers.len()]) }
        });
        Self {
            db,
            reads,
            latest: Mutex::new(None),
        }
    }

    /// Tells whether the database has a record of all earlier calls for an event that was appended
    /// at `appended_at`. If the caller has just read the `database_epoch` and passes it in, the
    /// answer usually needs no query.
    pub async fn earlier_calls(
        &self,
        appended_at: Option<OffsetDateTime>,
        database_epoch: Option<&str>,
    ) -> sqlx::Result<EarlierCalls> {
        let database_epoch = match database_epoch {
            Some(database_epoch) => database_epoch.to_owned(),
            None => match self.reads.submit(()).await {
                Ok(database_epoch) => database_epoch,
                Err(BatchError::Alone(error)) => return Err(error),
                // Each caller needs an error of its own, and the next connection may work.
                Err(BatchError::Shared(_) | BatchError::Panicked) => read_epoch(&self.db).await?,
            },
        };
        let mut latest = self.latest.lock().await;
        let start = match &mut *latest {
            Some(start) if start.database_epoch == database_epoch => start,
            latest => latest.insert(with_db_timeout(record_database_epoch(&self.db)).await?),
        };
        Ok(match appended_at {
            Some(time) if time > start.first_seen_at => EarlierCalls::Recorded,
            _ => EarlierCalls::MaybeUnrecorded {
                until: start.noticed_at,
            },
        })
    }
}

async fn read_epoch(db: &PgPool) -> sqlx::Result<String> {
    with_db_timeout(sqlx::query_scalar("SELECT database_epoch()").fetch_one(db)).await
}

/// Records in `inbox_epochs` that the current epoch has begun, unless the epoch has a row already.
/// The reconciler calls this function as soon as it sees a new epoch. If only events called it, the
/// first event after a restart would always look older than the restart.
pub(crate) async fn record_database_epoch(db: &PgPool) -> sqlx::Result<EpochStart> {
    let (database_epoch, Timestamp(first_seen_at)) =
        sqlx::query_as(RECORD_EPOCH).fetch_one(db).await?;
    Ok(EpochStart {
        database_epoch,
        first_seen_at,
        noticed_at: Instant::now(),
    })
}

/// The update changes nothing. It is there because `DO NOTHING` would return no row for an epoch
/// that is recorded already.
const RECORD_EPOCH: &str = "
    INSERT INTO inbox_epochs DEFAULT VALUES
    ON CONFLICT (epoch) DO UPDATE SET epoch = excluded.epoch
    RETURNING epoch, first_seen_at";

/// What a [`Received`](crate::Received) needs in order to tell its [`EarlierCalls`].
#[derive(Debug, Clone)]
pub(crate) struct EpochSource {
    pub cache: Arc<EpochCache>,
    /// The epoch in which the inbox has looked the event up; `None` if the epoch must be read again.
    pub database_epoch: Option<String>,
}
