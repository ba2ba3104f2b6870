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
//! - If the epoch changes between a call and its commit, the event is retried: see `commit`.

use std::sync::Arc;
use std::time::Instant;

use sqlx::PgPool;
use time::OffsetDateTime;
use tokio::sync::Mutex;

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
    /// The lock is held during the query, so that a backlog of events asks only once.
    latest: Mutex<Option<EpochStart>>,
}

#[derive(Debug)]
pub(crate) struct EpochStart {
    epoch: String,
    /// When any instance first saw the epoch, on the database's clock.
    first_seen_at: OffsetDateTime,
    /// When this process first saw the epoch.
    noticed_at: Instant,
}

impl EpochCache {
    pub fn new(db: PgPool) -> Self {
        Self {
            db,
            latest: Mutex::new(None),
        }
    }

    /// Answers for an event that was appended at `appended_at`. If the caller has just read the
    /// `epoch`, the answer usually needs no query.
    pub async fn earlier_calls(
        &self,
        appended_at: Option<OffsetDateTime>,
        epoch: Option<&str>,
    ) -> sqlx::Result<EarlierCalls> {
        let epoch = match epoch {
            Some(epoch) => epoch.to_owned(),
            None => {
                let query = sqlx::query_scalar("SELECT database_epoch()");
                with_db_timeout(query.fetch_one(&self.db)).await?
            }
        };
        let mut latest = self.latest.lock().await;
        let start = match &mut *latest {
            Some(start) if start.epoch == epoch => start,
            latest => latest.insert(with_db_timeout(record_epoch(&self.db)).await?),
        };
        Ok(match appended_at {
            Some(time) if time > start.first_seen_at => EarlierCalls::Recorded,
            _ => EarlierCalls::MaybeUnrecorded {
                until: start.noticed_at,
            },
        })
    }
}

/// Notes that the current epoch has begun, unless that is known. The reconciler calls this as soon as
/// it sees a new epoch. Otherwise the first event after a restart would always look older than the
/// restart.
pub(crate) async fn record_epoch(db: &PgPool) -> sqlx::Result<EpochStart> {
    let (epoch, Timestamp(first_seen_at)) = sqlx::query_as(RECORD_EPOCH).fetch_one(db).await?;
    Ok(EpochStart {
        epoch,
        first_seen_at,
        noticed_at: Instant::now(),
    })
}

/// The update changes nothing. It makes the statement return a row that exists already.
const RECORD_EPOCH: &str = "
    INSERT INTO inbox_epochs DEFAULT VALUES
    ON CONFLICT (epoch) DO UPDATE SET epoch = excluded.epoch
    RETURNING epoch, first_seen_at";

/// What a [`Received`](crate::Received) needs in order to tell its [`EarlierCalls`].
#[derive(Debug, Clone)]
pub(crate) struct EpochSource {
    pub cache: Arc<EpochCache>,
    /// The epoch in which the inbox has looked the event up; `None` if the epoch must be read again.
    pub epoch: Option<String>,
}
