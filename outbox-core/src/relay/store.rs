//! The relay's SQL: claim events, renew their lease, and then mark them, release them or record
//! their failure. These statements change only an event's *delivery*, which is its row in
//! `outbox_deliveries`.
//!
//! Every claim has a new `lease_id`, and each later statement changes only the deliveries that
//! still carry that id. Suppose that relay A freezes, its lease expires, and relay B claims the
//! same events. When A wakes up, its statements match no row, so A cannot disturb B's work. The
//! `lease_id` is a fencing token.
//!
//! All statements lock deliveries in the order of their event ids, so that two statements cannot
//! deadlock. A lookup of `event_id = ANY (...)` in the primary key has that order without an
//! `ORDER BY`.

use std::time::Duration;

use futures::TryStreamExt;
use sqlx::{FromRow, PgPool, Row};
use uuid::Uuid;

use super::outbox_row::OutboxRow;
use crate::db::{column, execute_indexed, interval, replace_nul};
use crate::event::{StreamSpec, WireMessage};
use crate::nats::wire::{MESSAGE_ID, WireError};

/// Limits the memory of a claim. Once the payloads read so far exceed this many bytes, the
/// remaining events go to `Claim::overflow`.
const MAX_BYTES: usize = 16 * 1024 * 1024;

/// A leased event, with the counters of its delivery.
#[derive(Debug, FromRow)]
pub(crate) struct ClaimedEvent {
    #[sqlx(flatten)]
    pub event: OutboxRow,
    pub attempts: i32,
    /// All failed publishes of the event, including those during an outage of the broker.
    pub retries: i32,
    /// How often the event was queued again after it had been published.
    pub republished: i32,
}

impl ClaimedEvent {
    /// Builds the message for this event.
    ///
    /// The first publish uses the event id as the message id, so that the broker can drop a
    /// duplicate. A republished event gets a suffix, as in `<event id>:1`, because the broker may
    /// still remember the plain id and would drop the message that is meant to repair a loss.
    pub fn to_message(&self, stream: &StreamSpec) -> Result<WireMessage, WireError> {
        let mut message = self.event.to_message(stream)?;
        if self.republished > 0 {
            message.headers.insert(
                MESSAGE_ID.to_owned(),
                format!("{}:{}", self.event.id, self.republished),
            );
        }
        Ok(message)
    }
}

/// Which events a claim may take.
#[derive(Debug)]
pub(crate) struct ClaimFilter {
    /// Maximum number of candidates.
    pub limit: usize,
    /// The scan cursor: the lowest `created_at` to consider, in PostgreSQL's text form.
    pub from: String,
    /// Younger events are left to change data capture (CDC). Zero if CDC does not run.
    pub min_age: Duration,
    /// Whether the claim may take events whose publish has failed before.
    pub include_retries: bool,
}

/// The events that one call of `outbox_claim` has leased.
#[derive(Debug)]
pub(crate) struct Claim {
    pub lease_id: Uuid,
    /// The events to publish, sorted by aggregate and then by sequence.
    pub events: Vec<ClaimedEvent>,
    /// The ids of events that are leased too, but did not fit into [`MAX_BYTES`]. The caller must
    /// release these events.
    pub overflow: Vec<Uuid>,
    /// The claim found as many candidates as its limit allowed, so more events may be due.
    pub is_full: bool,
    pub stats: ClaimStats,
}

/// What a claim has seen of the outbox. The relay needs this for the mark and for the next claim.
#[derive(Debug, FromRow)]
pub(crate) struct ClaimStats {
    /// How many due events the claim considered. A candidate is not leased if an earlier
    /// unpublished event of its aggregate is outside the claim.
    pub candidates: i64,
    /// How many candidates had an earlier lease that expired.
    pub expired: i64,
    /// The stream epoch at the time of the claim. The reconciler raises this number whenever the
    /// stream may have lost messages, which voids the acks of all earlier claims.
    #[sqlx(rename = "epoch")]
    pub stream_epoch: i64,
    /// The highest stream sequence of any event that is marked as published.
    pub high_watermark: i64,
    /// A scan cursor a few seconds before the oldest candidate, or before now if there is none.
    pub before_oldest: Option<String>,
    /// A scan cursor directly after the newest candidate; `None` if there is no candidate.
    pub after_newest: Option<String>,
}

/// Leases the oldest events that may be published now. The SQL function `outbox_claim` decides
/// which events those are, and its comments in `schema.sql` explain the rules.
pub(crate) async fn claim(
    db: &PgPool,
    worker: &str,
    lease: Duration,
    filter: &ClaimFilter,
) -> sqlx::Result<Claim> {
    let lease_id = Uuid::now_v7();
    let mut rows = sqlx::query("SELECT * FROM outbox_claim($1, $2, $3, $4, $5, $6, $7)")
        .bind(worker)
        .bind(lease_id)
        .bind(interval(lease))
        .bind(filter.limit as i64)
        .bind(&filter.from)
        .bind(interval(filter.min_age))
        .bind(filter.include_retries)
        .fetch(db);
    // Every row repeats the statistics. If nothing was leased, the function returns one row with
    // the statistics and no `event_id`.
    let mut next = rows.try_next().await?;
    let stats = ClaimStats::from_row(next.as_ref().ok_or(sqlx::Error::RowNotFound)?)?;
    let is_full = stats.candidates as usize == filter.limit;
    let mut claim = Claim {
        lease_id,
        events: Vec::new(),
        overflow: Vec::new(),
        is_full,
        stats,
    };
    let mut bytes = 0;
    while let Some(row) = next {
        match row.try_get("event_id")? {
            None => {}
            Some(id) if bytes > MAX_BYTES => claim.overflow.push(id),
            Some(_) => {
                let claimed = ClaimedEvent::from_row(&row)?;
                bytes += claimed.event.payload.len();
                claim.events.push(claimed);
            }
        }
        next = rows.try_next().await?;
    }
    Ok(claim)
}

/// Extends the lease of the events `ids`, so that it ends `lease` from now. Returns how many of the
/// events still belonged to `lease_id`.
pub(crate) async fn renew(
    db: &PgPool,
    lease_id: Uuid,
    lease: Duration,
    ids: &[Uuid],
) -> sqlx::Result<usize> {
    let query = sqlx::query(RENEW)
        .bind(ids)
        .bind(lease_id)
        .bind(interval(lease));
    execute_indexed(db, query).await
}

const RENEW: &str = "
UPDATE outbox_deliveries
SET lock_until = now() + $3
WHERE event_id = ANY ($1) AND lease_id = $2";

/// Marks events as published. `acks` has the id and the stream sequence of each event. Returns the
/// id of each marked event, with the event's age in seconds.
///
/// An event is not marked if another relay has claimed it meanwhile. No event is marked if the
/// stream epoch has changed since the claim, because the broker may have lost the messages after it
/// acknowledged them.
pub(crate) async fn mark_published(
    db: &PgPool,
    lease_id: Uuid,
    stream_epoch: i64,
    acks: &[(Uuid, i64)],
) -> sqlx::Result<Vec<(Uuid, f64)>> {
    sqlx::query_as("SELECT * FROM outbox_mark_published($1, $2, $3, $4)")
        .bind(column(acks, |ack| ack.0))
        .bind(lease_id)
        .bind(column(acks, |ack| ack.1))
        .bind(stream_epoch)
        .fetch_all(db)
        .await
}

/// Ends the lease of the events `ids` early, so that the next claim can take them. Returns how many
/// of the events still belonged to `lease_id`.
pub(crate) async fn release(db: &PgPool, lease_id: Uuid, ids: &[Uuid]) -> sqlx::Result<usize> {
    execute_indexed(db, sqlx::query(RELEASE).bind(ids).bind(lease_id)).await
}

const RELEASE: &str = "
UPDATE outbox_deliveries
SET locked_by = NULL, lease_id = NULL, lock_until = NULL
WHERE event_id = ANY ($1) AND lease_id = $2";

/// A failed attempt to publish an event.
#[derive(Debug)]
pub(crate) struct Failure {
    pub id: Uuid,
    pub error: String,
    pub attempts: i32,
    /// The wait until the next attempt; `None` if the relay gives up, and only an operator can
    /// help.
    pub retry_in: Option<Duration>,
}

/// Schedules a retry for each event that has a `retry_in`, and marks the other events as failed.
/// Returns how many of the events still belonged to `lease_id`.
pub(crate) async fn record_failures(
    db: &PgPool,
    lease_id: Uuid,
    failures: &[Failure],
) -> sqlx::Result<usize> {
    let query = sqlx::query(RECORD_FAILURES)
        .bind(column(failures, |f| f.id))
        .bind(lease_id)
        .bind(column(failures, |f| replace_nul(&f.error)))
        .bind(column(failures, |f| f.retry_in.map(interval)))
        .bind(column(failures, |f| f.attempts));
    execute_indexed(db, query).await
}

/// A failure without `retry_in` is final: the statement sets `failed_at`, which keeps the event out
/// of every later claim until an operator requeues the event.
const RECORD_FAILURES: &str = "
WITH leased AS (
    SELECT event_id, failure.error, failure.retry_in, failure.attempts
    FROM outbox_deliveries
    JOIN unnest($1::uuid[], $3::text[], $4::interval[], $5::int[]) AS failure (event_id, error, retry_in, attempts)
            USING (event_id)
    WHERE lease_id = $2
    ORDER BY event_id
    FOR UPDATE OF outbox_deliveries
)
UPDATE outbox_deliveries delivery
SET attempts = leased.attempts, retries = retries + 1, last_error = leased.error, scheduled_at = now(),
    next_attempt_at = coalesce(now() + leased.retry_in, next_attempt_at),
    failed_at = CASE WHEN leased.retry_in IS NULL THEN now() END,
    locked_by = NULL, lease_id = NULL, lock_until = NULL
FROM leased
WHERE delivery.event_id = leased.event_id";
