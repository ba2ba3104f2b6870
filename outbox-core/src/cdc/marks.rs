//! Marks the events that were published from the WAL, many with one statement.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use sqlx::{FromRow, PgPool};
use uuid::Uuid;

use super::timeout::with_follower_timeout;
use crate::crash_point;
use crate::db::{begin_indexed, column};
use crate::relay::outbox_row::OutboxRow;
use crate::telemetry::{error_chain, metric};

/// How long the follower collects marks before it writes them. The wait pays off because a
/// statement costs little more for many events than for one.
const LINGER: Duration = Duration::from_millis(100);

/// The follower gives up on a mark after this time, so that the buffer cannot grow without limit.
/// Polling then publishes the event again, and marks it.
const MARK_TIMEOUT: Duration = Duration::from_secs(10);

/// An event that the broker has acknowledged, and that is not marked in the outbox yet.
#[derive(Debug)]
struct Mark {
    id: Uuid,
    event_type: String,
    stream_sequence: i64,
    /// The stream epoch before the event was sent.
    stream_epoch: i64,
    at: Instant,
}

/// Collects acknowledged events until their marks are written.
#[derive(Debug, Default)]
pub(crate) struct AckBuffer {
    marks: Vec<Mark>,
    /// When the next statement is due; `None` while no event waits.
    due: Option<Instant>,
}

/// Whether the acks in the buffer could still be trusted when their marks were written.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(crate) enum Acks {
    /// No ack is known to be from an earlier stream epoch.
    Current,
    /// The stream epoch has changed since some of the events were sent, so the broker may have lost
    /// those events.
    Outdated,
}

#[derive(Debug, FromRow)]
struct Marked {
    stream_epoch: i64,
    event_id: Option<Uuid>,
    /// `None` if another relay has marked the event.
    seconds: Option<f64>,
}

impl AckBuffer {
    /// Queues the mark of an event that the broker has acknowledged.
    pub fn add(&mut self, event: &OutboxRow, stream_sequence: i64, stream_epoch: i64) {
        let now = Instant::now();
        let event_type = event.event_type.clone();
        self.marks.push(Mark {
            id: event.id,
            event_type,
            stream_sequence,
            stream_epoch,
            at: now,
        });
        self.due.get_or_insert(now + LINGER);
    }

    /// When [`AckBuffer::write_due`] has work; `None` while no event waits.
    pub fn due(&self) -> Option<Instant> {
        self.due
    }

    /// Writes the marks if they have gathered for long enough.
    pub async fn write_due(&mut self, db: &PgPool) -> Acks {
        if self.due.is_some_and(|due| due <= Instant::now()) {
            self.write(db).await
        } else {
            Acks::Current
        }
    }

    /// Writes all marks now, whether they are due or not.
    ///
    /// A mark stays in the buffer for the next write if the statement fails, if a relay has a lease
    /// on the event, or if other sessions cannot see the event's commit yet. A mark from an earlier
    /// stream epoch is dropped, so that polling publishes its event again.
    pub async fn write(&mut self, db: &PgPool) -> Acks {
        if self.marks.is_empty() {
            return Acks::Current;
        }
        crash_point!("wal.after_ack");
        let mut acks = Acks::Current;
        match with_follower_timeout(mark(db, &self.marks)).await {
            Ok(marked) => {
                crash_point!("wal.after_mark");
                if let Some(Marked { stream_epoch, .. }) = marked.first() {
                    let before = self.marks.len();
                    self.marks.retain(|mark| mark.stream_epoch == *stream_epoch);
                    if self.marks.len() < before {
                        acks = Acks::Outdated;
                    }
                }
                self.remove(&marked);
            }
            Err(error) => tracing::debug!(
                error = error_chain(&error),
                "events were not marked; trying again"
            ),
        }
        self.marks.retain(|mark| mark.at.elapsed() < MARK_TIMEOUT);
        self.due = (!self.marks.is_empty()).then(|| Instant::now() + LINGER);
        acks
    }

    fn remove(&mut self, marked: &[Marked]) {
        let marked: HashMap<Uuid, Option<f64>> = marked
            .iter()
            .filter_map(|marked| Some((marked.event_id?, marked.seconds)))
            .collect();
        self.marks.retain(|mark| {
            if let Some(Some(seconds)) = marked.get(&mark.id) {
                metric::published(&mark.event_type, 1, *seconds);
                metrics::counter!(metric::WAL_PUBLISHED).increment(1);
            }
            !marked.contains_key(&mark.id)
        });
    }
}

async fn mark(db: &PgPool, marks: &[Mark]) -> Result<Vec<Marked>, sqlx::Error> {
    let mut tx = begin_indexed(db).await?;
    let marked = sqlx::query_as(MARK)
        .bind(column(marks, |mark| mark.id))
        .bind(column(marks, |mark| mark.stream_sequence))
        .bind(column(marks, |mark| mark.stream_epoch))
        .fetch_all(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(marked)
}

/// Marks the events $1, which got the stream sequences $2 in the stream epochs $3. Always returns
/// at least one row, so that the caller learns the current epoch.
///
/// - `current` reads the stream epoch, because an ack from an earlier epoch does not count. Without
///   the lock, the broker could lose a message after its ack, the reconciler could start a new
///   epoch and find nothing to repair, and this mark could then commit and hide the loss.
/// - `mine` locks the deliveries in the order of their ids, so that it cannot deadlock with other
///   statements that lock many. It leaves out an event that a relay has leased, because that relay
///   publishes the event too, and records the result.
/// - `marked` also clears `failed_at`, because an earlier failure no longer matters once the stream
///   has the event.
const MARK: &str = "
WITH current AS MATERIALIZED (
    SELECT epoch FROM outbox_stream_epoch FOR SHARE
), mine AS MATERIALIZED (
    SELECT delivery.event_id, ack.stream_sequence, delivery.published_at IS NULL AS is_unmarked
    FROM outbox_deliveries delivery
    JOIN unnest($1::uuid[], $2::bigint[], $3::bigint[]) AS ack (event_id, stream_sequence, epoch) USING (event_id)
    WHERE ack.epoch = (SELECT epoch FROM current)
      AND (delivery.lock_until IS NULL OR delivery.lock_until < now())
    ORDER BY delivery.event_id
    FOR UPDATE OF delivery
), marked AS (
    UPDATE outbox_deliveries delivery
    SET published_at = now(), stream_sequence = mine.stream_sequence, failed_at = NULL,
        locked_by = NULL, lease_id = NULL, lock_until = NULL
    FROM mine
    WHERE delivery.event_id = mine.event_id AND mine.is_unmarked
    RETURNING delivery.event_id, greatest(0, extract(epoch FROM now() - delivery.created_at))::float8 AS seconds
)
SELECT current.epoch AS stream_epoch, mine.event_id, marked.seconds
FROM current
LEFT JOIN (mine LEFT JOIN marked USING (event_id)) ON true";

/// The stream's epoch and high watermark, as recorded in the outbox.
#[derive(Debug, Clone, Copy, Default, FromRow)]
pub(crate) struct StreamState {
    pub stream_epoch: i64,
    /// The highest stream sequence of a published event; 0 before the first.
    pub high_watermark: i64,
}

pub(crate) async fn read_stream_state(db: &PgPool) -> Result<StreamState, sqlx::Error> {
    with_follower_timeout(sqlx::query_as(STREAM_STATE).fetch_one(db)).await
}

const STREAM_STATE: &str = "
SELECT epoch AS stream_epoch,
       coalesce((SELECT max(stream_sequence) FROM outbox_deliveries), 0) AS high_watermark
FROM outbox_stream_epoch";
