//! The relay's SQL: claim, renew, mark, release, and record a failure.
//!
//! Each statement after the claim names its `lease_id`, which fences a relay that has lost its
//! lease. Statements lock deliveries in the order of their ids, so that they do not deadlock. A
//! lookup of `event_id = ANY (...)` in the primary key has that order by itself.

use std::time::Duration;

use futures::TryStreamExt;
use sqlx::{FromRow, PgPool, Row};
use uuid::Uuid;

use super::stored::StoredEvent;
use crate::db::{column, execute_indexed, interval, replace_nul};
use crate::event::{StreamSpec, WireMessage};
use crate::nats::wire::{MESSAGE_ID, WireError};

/// A claim holds at most this many bytes of payloads in memory.
const MAX_BYTES: usize = 16 * 1024 * 1024;

#[derive(Debug, FromRow)]
pub(crate) struct ClaimedEvent {
    #[sqlx(flatten)]
    pub event: StoredEvent,
    pub attempts: i32,
    pub retries: i32,
    pub republished: i32,
}

impl ClaimedEvent {
    /// The message id is the event id, until the event is republished: the broker may still know
    /// that id, and would drop it.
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
    pub limit: usize,
    /// The lowest `created_at`, in PostgreSQL's text form.
    pub from: String,
    pub min_age: Duration,
    pub include_retries: bool,
}

#[derive(Debug)]
pub(crate) struct Claim {
    pub lease_id: Uuid,
    /// Sorted by aggregate and sequence.
    pub events: Vec<ClaimedEvent>,
    /// Leased events beyond [`MAX_BYTES`].
    pub overflow: Vec<Uuid>,
    /// More events may be due.
    pub is_full: bool,
    pub stats: ClaimStats,
}

#[derive(Debug, FromRow)]
pub(crate) struct ClaimStats {
    pub candidates: i64,
    /// Candidates whose previous lease expired.
    pub expired: i64,
    /// The stream epoch.
    pub epoch: i64,
    /// The highest stream sequence of a published event.
    pub high_watermark: i64,
    pub before_oldest: Option<String>,
    pub after_newest: Option<String>,
}

/// Leases the oldest events that may be published now. The SQL function `outbox_claim` has the
/// rules.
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

/// Extends the lease to `lease` from now. Returns how many events were still leased.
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

/// Marks events as published, unless their lease or the stream epoch has changed. Returns each with
/// its age in seconds.
pub(crate) async fn mark_published(
    db: &PgPool,
    lease_id: Uuid,
    epoch: i64,
    acks: &[(Uuid, i64)],
) -> sqlx::Result<Vec<(Uuid, f64)>> {
    sqlx::query_as("SELECT * FROM outbox_mark_published($1, $2, $3, $4)")
        .bind(column(acks, |ack| ack.0))
        .bind(lease_id)
        .bind(column(acks, |ack| ack.1))
        .bind(epoch)
        .fetch_all(db)
        .await
}

/// Releases events for the next claim. Returns how many were still leased.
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
    /// How long until the next attempt; `None` if only an operator can help.
    pub retry_in: Option<Duration>,
}

/// Schedules retries, or marks events as failed. Returns how many were still leased.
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

/// A failure without a wait is final: failed_at takes the event out of every later claim.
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
