//! Reports *holes*: published events that are missing from the middle of the stream. Without this
//! check:
//!
//! 1. 7,000 events wait in the stream for a consumer that is down.
//! 2. One bit changes in a file of the broker. At its next start, the broker drops the rest of that
//!    file, which is the messages 5,400 to 6,000.
//! 3. The stream still begins at 1 and ends at 7,000, so the checks in `stream` find nothing.
//! 4. The broker skips the hole when the consumer is back, and 601 orders stay pending for ever.
//!
//! The broker counts such messages as deleted, and lists their sequences on request. So the check
//! looks for those sequences among the outbox's marks, and opens a `stream_purged` incident for the
//! events that it finds. An erasure deletes messages too, but it first deletes their events with
//! their marks, so the check finds nothing for an erased message.

use std::mem::replace;
use std::time::Duration;

use async_nats::jetstream::stream::Stream;
use sqlx::PgPool;
use tokio::time::Instant;

use super::check::ReconcileError;
use crate::db::incidents::{self, IncidentKind, LostRange, is_in_accepted_purge};
use crate::db::{begin_indexed, column, with_db_timeout};
use crate::nats::broker::BrokerError;

/// The shortest time between two fetches of the list. In a shop that erases many customers, the
/// list has 100,000 entries, and changes between any two passes.
const MIN_INTERVAL: Duration = Duration::from_secs(30);

/// The longest list that we fetch. The broker cannot send the list in pages. After an administrator
/// has purged nine million messages of another subject, it would fit neither into a relay's memory
/// nor into the broker's buffer for our connection, and the broker would drop that connection.
const MAX_DELETED: u64 = 500_000;

/// Decides when the list of deleted messages must be fetched again.
#[derive(Debug, Default)]
pub(super) struct HoleCheck {
    /// When the last fetch began. A fetch that fails counts too, because it may have cost us the
    /// connection, and each reconnect starts a new pass.
    last_attempt: Option<Instant>,
    /// The last fetch that has succeeded.
    last_fetch: Option<Fetch>,
    /// True while the list is too long, so that this is logged once and not in each pass.
    is_suspended: bool,
}

#[derive(Debug)]
struct Fetch {
    conditions: Conditions,
    /// The lowest sequence in the list. Once that entry has left the list with the beginning of the
    /// stream, a new hole could take its place without changing the count.
    first_deleted: u64,
}

/// What each pass learns about the list without fetching it.
#[derive(Debug, PartialEq)]
struct Conditions {
    deleted_count: u64,
    /// In a cluster the leader answers, and each replica has files of its own.
    leader: Option<String>,
    /// After a reconnect, the broker may have other files.
    connection: u64,
}

impl HoleCheck {
    /// Calls [`report_holes`] if the stream's deleted messages may have changed since the last call.
    /// `connection` is the broker connection on which `stream` was read.
    pub async fn run_once(
        &mut self,
        db: &PgPool,
        stream: &Stream,
        connection: u64,
    ) -> Result<(), ReconcileError> {
        let info = stream.cached_info();
        let conditions = Conditions {
            deleted_count: info.state.deleted_count.unwrap_or(0),
            leader: info.cluster.clone().and_then(|cluster| cluster.leader),
            connection,
        };
        let was_suspended = replace(&mut self.is_suspended, has_too_many_deleted(stream));
        if self.is_suspended && !was_suspended {
            tracing::warn!(
                stream = info.config.name,
                deleted = conditions.deleted_count,
                limit = MAX_DELETED,
                "the stream has too many deleted messages to list, so the reconciler does not look for holes; \
                 outboxctl audit still finds their events"
            );
        }
        if self.is_suspended || conditions.deleted_count == 0 {
            return Ok(());
        }
        let is_unchanged = self.last_fetch.as_ref().is_some_and(|last| {
            last.conditions == conditions && last.first_deleted > info.state.first_sequence
        });
        let is_too_soon = self
            .last_attempt
            .is_some_and(|at| at.elapsed() < MIN_INTERVAL);
        if is_unchanged || is_too_soon {
            return Ok(());
        }
        self.last_attempt = Some(Instant::now());
        let deleted = deleted_sequences(stream).await?;
        report_holes(db, &info.config.name, &deleted).await?;
        self.last_fetch = Some(Fetch {
            conditions,
            first_deleted: deleted.iter().copied().min().unwrap_or(0),
        });
        Ok(())
    }
}

/// Returns true if the list of [`deleted_sequences`] is too long to fetch.
pub fn has_too_many_deleted(stream: &Stream) -> bool {
    stream.cached_info().state.deleted_count.unwrap_or(0) > MAX_DELETED
}

/// Fetches the sequences that the stream lacks between its first and its last message.
pub async fn deleted_sequences(stream: &Stream) -> Result<Vec<u64>, BrokerError> {
    let response = stream.info_builder().with_deleted(true).fetch().await;
    let state = response.map_err(BrokerError::request)?.info.state;
    Ok(state.deleted.unwrap_or_default())
}

/// Opens a `stream_purged` incident if the outbox has marked an event with one of the `deleted`
/// sequences, unless an operator has accepted that loss. As after a purge, the events are not
/// requeued, because an administrator may have deleted them for a reason.
///
/// Fetch `deleted` before you call this. If the outbox were read first, an erasure could run between
/// the two reads, and would look like a loss.
pub async fn report_holes(db: &PgPool, stream: &str, deleted: &[u64]) -> sqlx::Result<()> {
    with_db_timeout(async {
        let mut tx = begin_indexed(db).await?;
        let lost: Option<LostRange> = sqlx::query_as(LOST)
            .bind(column(deleted, |sequence| *sequence as i64))
            .bind(stream)
            .fetch_optional(&mut *tx)
            .await?;
        if let Some(lost) = lost {
            incidents::open(&mut *tx, IncidentKind::StreamPurged, stream, None, lost).await?;
        }
        tx.commit().await
    })
    .await
}

/// Returns the range of the events at the sequences $1 of the stream $2, or no row.
const LOST: &str = concat!(
    "
SELECT min(stream_sequence) AS first_sequence, max(stream_sequence) AS last_sequence, count(*) AS events
FROM outbox_deliveries delivery
WHERE stream_sequence = ANY ($1)
  AND NOT ",
    is_in_accepted_purge!("$2"),
    "
HAVING count(*) > 0"
);
