//! The SQL of parked events, which wait in the database for their next attempt.

use std::time::Duration;

use sqlx::types::Json;
use sqlx::{FromRow, PgConnection, PgPool};
use uuid::Uuid;

use crate::database::{column, interval, replace_nul};
use crate::event::{Envelope, WireMessage};
use crate::measure;

/// An event to park.
#[derive(Debug)]
pub struct Parked<'a> {
    pub message: &'a WireMessage,
    pub envelope: &'a Envelope,
    pub reason: ParkReason,
    pub attempts: i32,
    /// How long until its next attempt.
    pub wait: Duration,
    pub error: Option<String>,
}

#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum ParkReason {
    /// An earlier event of its aggregate has not taken effect.
    Gap,
    /// Its handler failed.
    Retry,
}

impl ParkReason {
    pub fn as_str(self) -> &'static str {
        match self {
            Self::Gap => "gap",
            Self::Retry => "retry",
        }
    }

    pub fn count(self, event_type: &str) {
        let reason = self.as_str();
        metrics::counter!(measure::PARKED_TOTAL, "event_type" => event_type.to_owned(), "reason" => reason)
            .increment(1);
    }
}

/// Parks events, or renews the reason and wait of a parked one. Its attempts never fall.
pub async fn park(tx: &mut PgConnection, consumer: &str, parked: &[Parked<'_>]) -> Result<(), sqlx::Error> {
    if parked.is_empty() {
        return Ok(());
    }
    sqlx::query(PARK)
        .bind(consumer)
        .bind(column(parked, |p| p.envelope.id))
        .bind(column(parked, |p| p.envelope.source.as_str()))
        .bind(column(parked, |p| p.envelope.aggregate.id))
        .bind(column(parked, |p| p.envelope.aggregate.sequence))
        .bind(column(parked, |p| p.envelope.event_type.as_str()))
        .bind(column(parked, |p| p.message.subject.as_str()))
        .bind(column(parked, |p| Json(&p.message.headers)))
        .bind(column(parked, |p| p.message.payload.as_ref()))
        .bind(column(parked, |p| p.reason.as_str()))
        .bind(column(parked, |p| p.attempts))
        .bind(column(parked, |p| interval(p.wait)))
        .bind(column(parked, |p| p.error.as_deref().map(replace_nul)))
        .execute(tx)
        .await?;
    Ok(())
}

/// `greatest`, because the redelivery of an event whose handler failed must not reset its attempts.
const PARK: &str = "
INSERT INTO parked_events (consumer, event_id, source, aggregate_id, aggregate_sequence, event_type,
                           subject, headers, payload, reason, attempts, next_attempt_at, last_error)
SELECT $1, event_id, source, aggregate_id, aggregate_sequence, event_type,
       subject, headers, payload, reason, attempts, now() + wait, last_error
FROM unnest($2::uuid[], $3::text[], $4::uuid[], $5::bigint[], $6::text[], $7::text[], $8::jsonb[], $9::bytea[],
            $10::text[], $11::int[], $12::interval[], $13::text[])
     AS event (event_id, source, aggregate_id, aggregate_sequence, event_type, subject, headers, payload,
               reason, attempts, wait, last_error)
ORDER BY event_id
ON CONFLICT (consumer, event_id) DO UPDATE
SET reason = excluded.reason, attempts = greatest(parked_events.attempts, excluded.attempts),
    next_attempt_at = excluded.next_attempt_at, last_error = coalesce(excluded.last_error, parked_events.last_error)";

/// A parked event whose next attempt is due.
#[derive(Debug, FromRow)]
pub struct Due {
    #[sqlx(flatten)]
    pub message: WireMessage,
    pub attempts: i32,
    /// It has waited as long as the gap deadline.
    pub is_overdue: bool,
}

/// Takes up to `limit` parked events that are due. Another instance may take them after `hold`, in case this
/// instance dies.
pub async fn take_due(
    db: &PgPool,
    consumer: &str,
    limit: usize,
    hold: Duration,
    gap_deadline: Duration,
) -> Result<Vec<Due>, sqlx::Error> {
    sqlx::query_as(TAKE_DUE)
        // Planned for this limit, because a plan for any limit reads the whole table.
        .persistent(false)
        .bind(consumer)
        .bind(limit as i64)
        .bind(interval(hold))
        .bind(interval(gap_deadline))
        .fetch_all(db)
        .await
}

/// is_overdue: only if the event was found soon after the end of its wait. Otherwise the database's clock has stepped, or
/// no consumer ran, and the missing event has had no time to arrive: the event waits once more.
const TAKE_DUE: &str = "
WITH due AS (
    SELECT event_id, next_attempt_at > now() - interval '1 minute' AS is_found_soon
    FROM parked_events
    WHERE consumer = $1 AND next_attempt_at <= now()
    ORDER BY next_attempt_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
), taken AS (
    UPDATE parked_events parked
    SET next_attempt_at = now() + $3
    FROM due
    WHERE parked.consumer = $1 AND parked.event_id = due.event_id
    RETURNING parked.*, due.is_found_soon
)
SELECT subject, headers, payload, attempts::int,
       reason = 'gap' AND is_found_soon AND parked_at <= now() - $4::interval AS is_overdue
FROM taken
ORDER BY source, aggregate_id, aggregate_sequence";

/// Removes these events from the parked ones, because they were dead letters before. Not if an operator has retried one since:
/// that one is parked for its next attempt.
pub async fn unpark_dead(tx: &mut PgConnection, consumer: &str, ids: &[Uuid]) -> Result<(), sqlx::Error> {
    if !ids.is_empty() {
        sqlx::query(UNPARK_DEAD).bind(consumer).bind(ids).execute(tx).await?;
    }
    Ok(())
}

const UNPARK_DEAD: &str = "
DELETE FROM parked_events parked
WHERE consumer = $1 AND event_id = ANY ($2)
  AND EXISTS (SELECT FROM dead_letters WHERE consumer = $1 AND event_id = parked.event_id)";

/// Removes these events from the parked ones, because they took effect or became dead letters.
pub async fn unpark(tx: &mut PgConnection, consumer: &str, ids: &[Uuid]) -> Result<(), sqlx::Error> {
    if !ids.is_empty() {
        sqlx::query("DELETE FROM parked_events WHERE consumer = $1 AND event_id = ANY ($2)")
            .bind(consumer)
            .bind(ids)
            .execute(tx)
            .await?;
    }
    Ok(())
}

/// Is an earlier event of this aggregate parked or a dead letter? Then its retries or an operator will close the gap. The
/// caller holds the lock on the aggregate.
pub async fn holds_earlier_event(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(HOLDS_EARLIER_EVENT)
        .bind(consumer)
        .bind(&event.source)
        .bind(event.aggregate.id)
        .bind(event.aggregate.sequence)
        .fetch_one(tx)
        .await
}

const HOLDS_EARLIER_EVENT: &str = "
SELECT EXISTS (
    SELECT FROM parked_events
    WHERE consumer = $1 AND source = $2 AND aggregate_id = $3 AND aggregate_sequence < $4
) OR EXISTS (
    SELECT FROM dead_letters
    WHERE consumer = $1 AND source = $2 AND aggregate_id = $3 AND aggregate_sequence < $4
)";
