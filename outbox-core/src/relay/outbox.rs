//! The relay's SQL, in the order of an event's delivery: claim, renew, mark, release or record its failure.
//!
//! Each statement that settles a claim names its `lease_id`. So a relay whose lease ran out changes nothing
//! once another relay holds the events. Each statement that waits for locks on many deliveries takes them in the order
//! of their `event_id`, so that no two of these statements deadlock.

use std::time::Duration;

use futures::TryStreamExt;
use sqlx::{AssertSqlSafe, FromRow, PgPool, Row};
use uuid::Uuid;

use crate::broker::BrokerError;
use crate::database::{column, interval, replace_nul};
use crate::relay::stored::StoredEvent;

/// Why a batch could not be claimed or settled. Its leases run out by themselves.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum RelayError {
    /// The outbox's database is unreachable, or it refused a statement.
    #[error("the outbox cannot be read or written")]
    Database(#[from] sqlx::Error),
    /// The stream must be compared with the outbox before the relay publishes more, and the broker does not reply.
    #[error("the stream cannot be compared with the outbox")]
    Broker(#[from] BrokerError),
}

/// An event that this relay may publish.
#[derive(Debug, FromRow)]
pub(crate) struct ClaimedEvent {
    #[sqlx(flatten)]
    pub event: StoredEvent,
    /// Failed attempts so far.
    pub attempts: i32,
    /// How often the event was made ready again after its publication.
    pub republished: i32,
}

/// The events that one claim leased, and what the claim saw.
#[derive(Debug)]
pub(crate) struct Claim {
    pub lease_id: Uuid,
    /// By aggregate and sequence.
    pub events: Vec<ClaimedEvent>,
    /// Leased events that would have taken too much memory.
    pub left: Vec<Uuid>,
    pub saw: Seen,
    /// How many events it asked for.
    batch: usize,
}

impl Claim {
    /// Whether more events may be due.
    pub fn is_full(&self) -> bool {
        self.saw.candidates as usize == self.batch
    }
}

/// After this many bytes of payloads, a claim takes no more events into memory.
const MAX_BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, FromRow)]
pub(crate) struct Seen {
    /// Candidates, leased or not.
    #[sqlx(rename = "seen")]
    pub candidates: i64,
    /// Candidates whose earlier lease ran out.
    pub expired: i64,
    /// The number of the last comparison.
    pub comparison: i64,
    /// The highest stream sequence of a published event; 0 before the first.
    pub highest_sequence: i64,
    /// The floor of the next claim, unless the one below applies.
    pub floor_before_oldest: Option<Floor>,
    /// The floor of the next claim if this one was full and leased almost nothing.
    pub floor_past_newest: Option<Floor>,
}

/// The `created_at` from which a claim searches, in the database's own notation. It is a hint that keeps the
/// search off events that are published or must wait, and never a rule.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::Type)]
#[sqlx(transparent)]
pub(crate) struct Floor(String);

impl Floor {
    /// Search everything.
    pub fn none() -> Self {
        Self("-infinity".to_owned())
    }
}

/// Leases up to `batch` events that may be published now, the oldest first. It leaves events younger than `grace`
/// to the reader of the write-ahead log.
pub(crate) async fn claim(
    db: &PgPool,
    worker: &str,
    lease: Duration,
    batch: usize,
    floor: &Floor,
    grace: Option<Duration>,
) -> Result<Claim, sqlx::Error> {
    let lease_id = Uuid::now_v7();
    // The limit is part of the text, so that PostgreSQL plans for this limit and not for any.
    let sql = CLAIM.replace("$batch", &batch.to_string()).replace("$grace", &grace.map_or(String::new(), and_old));
    let claiming = sqlx::query(AssertSqlSafe(sql)).bind(floor).bind(worker).bind(lease_id).bind(interval(lease));
    let mut rows = claiming.fetch(db);
    let (mut saw, mut events, mut left, mut bytes) = (None, Vec::new(), Vec::new(), 0);
    while let Some(row) = rows.try_next().await? {
        if saw.is_none() {
            saw = Some(Seen::from_row(&row)?);
        }
        match row.try_get("event_id")? {
            // The summary stands alone if the claim leased nothing.
            None => {}
            Some(id) if bytes > MAX_BYTES => left.push(id),
            Some(_) => {
                let claimed = ClaimedEvent::from_row(&row)?;
                bytes += claimed.event.payload.len();
                events.push(claimed);
            }
        }
    }
    Ok(Claim { lease_id, events, left, saw: saw.ok_or(sqlx::Error::RowNotFound)?, batch })
}

/// The condition for events older than `grace`. It includes events from the future, because the database's clock may
/// have gone back.
fn and_old(grace: Duration) -> String {
    format!("AND created_at NOT BETWEEN now() - interval '{} microseconds' AND now()", grace.as_micros())
}

/// candidates: the events that are due and not leased, the oldest first, from the floor on. SKIP LOCKED lets
///   relays claim at once without waiting for each other. The locks last for this statement.
/// blockers: for each aggregate, its first unpublished event that is not a candidate. SKIP LOCKED may have
///   stepped over it, another relay may be publishing it, it may be in backoff, or failed. This reads the
///   statement's snapshot. That is safe because an aggregate's events commit in order. Only what the stream forgot
///   becomes unpublished again; if the snapshot misses that, a later event reaches the stream first, and its
///   consumer parks it. MATERIALIZED, so that PostgreSQL looks it up once for each aggregate, with any
///   estimate of the planner: once for each event is quadratic in a long aggregate.
/// judged: a candidate after its aggregate's blocker is not free.
/// taken: leases the free candidates. It puts off the candidates behind a failed event, or behind one in
///   backoff, until that may have changed, so that they cannot fill every claim. It leaves the candidates behind
///   a leased event as they are, because they will be free in a moment: putting them off too cost a third of
///   the throughput.
/// summary: comes on every row, and on a row of its own if the claim leased nothing.
const CLAIM: &str = "
WITH candidates AS (
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, lock_until
    FROM outbox_deliveries
    WHERE published_at IS NULL AND failed_at IS NULL AND next_attempt_at <= now()
      AND (lock_until IS NULL OR lock_until < now())
      AND created_at >= $1::text::timestamptz $grace
    ORDER BY created_at
    LIMIT $batch
    FOR UPDATE SKIP LOCKED
), blockers AS MATERIALIZED (
    SELECT aggregate.aggregate_type, aggregate.aggregate_id, blocker.aggregate_sequence,
           CASE WHEN blocker.failed_at IS NOT NULL THEN now() + interval '1 minute'
                WHEN blocker.next_attempt_at > now() THEN blocker.next_attempt_at
                ELSE now() END AS until
    FROM (
        SELECT aggregate_type, aggregate_id, max(aggregate_sequence) AS last_sequence
        FROM candidates
        GROUP BY aggregate_type, aggregate_id
    ) aggregate
    CROSS JOIN LATERAL (
        SELECT aggregate_sequence, failed_at, next_attempt_at
        FROM outbox_deliveries other
        WHERE other.published_at IS NULL
          AND other.aggregate_type = aggregate.aggregate_type
          AND other.aggregate_id = aggregate.aggregate_id
          AND other.aggregate_sequence < aggregate.last_sequence
          AND other.event_id NOT IN (SELECT event_id FROM candidates)
        ORDER BY other.aggregate_sequence
        LIMIT 1
    ) blocker
), judged AS (
    SELECT candidate.event_id, blocker.until, blocker.until IS NULL AS free
    FROM candidates candidate
    LEFT JOIN blockers blocker
           ON blocker.aggregate_type = candidate.aggregate_type AND blocker.aggregate_id = candidate.aggregate_id
          AND blocker.aggregate_sequence < candidate.aggregate_sequence
), taken AS (
    UPDATE outbox_deliveries delivery
    SET locked_by       = CASE WHEN judged.free THEN $2 END,
        lease_id        = CASE WHEN judged.free THEN $3::uuid END,
        lock_until      = CASE WHEN judged.free THEN now() + $4::interval END,
        next_attempt_at = coalesce(judged.until, delivery.next_attempt_at)
    FROM judged
    WHERE delivery.event_id = judged.event_id AND (judged.free OR judged.until > now())
    RETURNING delivery.event_id, delivery.attempts, delivery.republished, judged.free
), summary AS (
    SELECT count(*) AS seen, count(lock_until) AS expired,
           (SELECT number FROM outbox_comparisons) AS comparison,
           coalesce((SELECT max(stream_sequence) FROM outbox_deliveries), 0) AS highest_sequence,
           (min(created_at) - interval '5 seconds')::text AS floor_before_oldest,
           (max(created_at) + interval '1 microsecond')::text AS floor_past_newest
    FROM candidates
)
SELECT summary.*, event.event_id, event.aggregate_type, event.aggregate_id, event.aggregate_sequence,
       event.event_type, event.event_version::int, event.payload::text AS payload, event.headers,
       to_char(event.created_at AT TIME ZONE 'UTC', 'YYYY-MM-DD\"T\"HH24:MI:SS.US\"Z\"') AS time,
       taken.attempts::int, taken.republished
FROM summary
LEFT JOIN (taken JOIN outbox_events event USING (event_id)) ON taken.free
ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence";

/// Makes the lease of these events last `lease` from now. Returns how many of them were still under it.
pub(crate) async fn renew(db: &PgPool, lease_id: Uuid, lease: Duration, ids: &[Uuid]) -> Result<usize, sqlx::Error> {
    let done = sqlx::query(RENEW).bind(ids).bind(lease_id).bind(interval(lease)).execute(db).await?;
    Ok(done.rows_affected() as usize)
}

/// mine: here and below, locks the deliveries in the order of their ids before it changes them.
const RENEW: &str = "
WITH mine AS (
    SELECT event_id FROM outbox_deliveries
    WHERE event_id = ANY ($1) AND lease_id = $2
    ORDER BY event_id
    FOR UPDATE
)
UPDATE outbox_deliveries delivery
SET lock_until = now() + $3
FROM mine
WHERE delivery.event_id = mine.event_id";

/// Records that the stream has these events, and where. Returns those that were still under this lease, each with
/// the seconds from its append to now; none if a comparison has begun since number `comparison`.
pub(crate) async fn mark_published(
    db: &PgPool,
    lease_id: Uuid,
    comparison: i64,
    acks: &[(Uuid, i64)],
) -> Result<Vec<(Uuid, f64)>, sqlx::Error> {
    sqlx::query_as(MARK_PUBLISHED)
        .bind(column(acks, |ack| ack.0))
        .bind(lease_id)
        .bind(column(acks, |ack| ack.1))
        .bind(comparison)
        .fetch_all(db)
        .await
}

/// current: the lock makes a new comparison wait for this statement, or this statement for the comparison.
/// ack: in the order of the ids, so that the update locks the deliveries in this order. To lock them before the update, as
///   the other statements do, would cost a tenth of the relay's speed. If PostgreSQL chooses another order, a renewal may
///   deadlock with this statement, and the relay repeats it.
/// Both times are the database's, so that no other clock distorts the seconds.
const MARK_PUBLISHED: &str = "
WITH current AS MATERIALIZED (
    SELECT FROM outbox_comparisons WHERE number = $4 FOR SHARE
)
UPDATE outbox_deliveries delivery
SET published_at = now(), stream_sequence = ack.stream_sequence, locked_by = NULL, lease_id = NULL, lock_until = NULL
FROM (
    SELECT event_id, stream_sequence FROM unnest($1::uuid[], $3::bigint[]) AS ack (event_id, stream_sequence)
    ORDER BY event_id
) ack
WHERE delivery.event_id = ack.event_id AND lease_id = $2 AND EXISTS (SELECT FROM current)
RETURNING delivery.event_id, greatest(0, extract(epoch FROM now() - delivery.created_at))::float8";

/// Ends the lease of events that the relay did not try, or whose failure is the broker's: any relay may claim
/// them at once. Returns how many were still under this lease.
pub(crate) async fn release(db: &PgPool, lease_id: Uuid, ids: &[Uuid]) -> Result<usize, sqlx::Error> {
    let done = sqlx::query(RELEASE).bind(ids).bind(lease_id).execute(db).await?;
    Ok(done.rows_affected() as usize)
}

const RELEASE: &str = "
WITH mine AS (
    SELECT event_id FROM outbox_deliveries
    WHERE event_id = ANY ($1) AND lease_id = $2
    ORDER BY event_id
    FOR UPDATE
)
UPDATE outbox_deliveries delivery
SET locked_by = NULL, lease_id = NULL, lock_until = NULL
FROM mine
WHERE delivery.event_id = mine.event_id";

/// A failed attempt to publish an event.
#[derive(Debug)]
pub(crate) struct Failure {
    pub id: Uuid,
    pub error: String,
    /// How long until the next attempt; `None` if only an operator can help.
    pub retry_in: Option<Duration>,
}

/// Records failures: the relay tries the event again after its wait, or the event is failed. Returns how many
/// were still under this lease.
pub(crate) async fn record_failures(db: &PgPool, lease_id: Uuid, failures: &[Failure]) -> Result<usize, sqlx::Error> {
    let done = sqlx::query(RECORD_FAILURES)
        .bind(column(failures, |f| f.id))
        .bind(lease_id)
        .bind(column(failures, |f| replace_nul(&f.error)))
        .bind(column(failures, |f| f.retry_in.map(interval)))
        .execute(db)
        .await?;
    Ok(done.rows_affected() as usize)
}

/// A failure without a wait is final: failed_at takes the event out of every later claim.
const RECORD_FAILURES: &str = "
WITH mine AS (
    SELECT event_id, failure.error, failure.retry_in
    FROM outbox_deliveries
    JOIN unnest($1::uuid[], $3::text[], $4::interval[]) AS failure (event_id, error, retry_in) USING (event_id)
    WHERE lease_id = $2
    ORDER BY event_id
    FOR UPDATE OF outbox_deliveries
)
UPDATE outbox_deliveries delivery
SET attempts = attempts + 1, last_error = mine.error,
    next_attempt_at = coalesce(now() + mine.retry_in, next_attempt_at),
    failed_at = CASE WHEN mine.retry_in IS NULL THEN now() END,
    locked_by = NULL, lease_id = NULL, lock_until = NULL
FROM mine
WHERE delivery.event_id = mine.event_id";
