//! The SQL of the parked loop: list the queues, claim from one, renew the leases.
//!
//! A queue is the parked events of one type and version that have failed equally often. It is one
//! range of the index `parked_events_queues`, so each statement reads a bounded number of rows,
//! however many events wait. Events behind a gap are not in that index at all.

use std::time::Duration;

use sqlx::{FromRow, PgPool};
use uuid::Uuid;

use super::inbox::ParkedState;
use crate::db::{begin_indexed, execute_indexed, interval};
use crate::event::WireMessage;

#[derive(Debug, FromRow)]
pub struct Queue {
    pub event_type: String,
    #[sqlx(try_from = "i64")]
    pub event_version: u32,
    pub failures: i32,
    /// The number of due events, up to 100.
    #[sqlx(try_from = "i64")]
    pub due: usize,
    /// The time until its first event is due; 0 if it is.
    pub due_in_seconds: f64,
    /// Some running release has a handler for this type and version.
    pub has_handler: bool,
}

/// Lists the queues that are not empty, those with the fewest failures first.
pub async fn list(db: &PgPool, consumer: &str) -> sqlx::Result<Vec<Queue>> {
    let mut tx = begin_indexed(db).await?;
    let queues = sqlx::query_as(LIST)
        .bind(consumer)
        .fetch_all(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(queues)
}

/// `heads` is a loose index scan: it jumps from the first entry of each queue to that of the next.
///
/// `rescheduled` is for a database clock that was set back. Events would otherwise wait until it
/// has caught up.
const LIST: &str = "
    WITH RECURSIVE heads AS (
        (
            SELECT event_type, event_version, failures, next_attempt_at FROM parked_events
            WHERE consumer = $1 AND next_attempt_at IS NOT NULL
            ORDER BY event_type, event_version, failures, next_attempt_at
            LIMIT 1
        )
        UNION ALL
        SELECT next.* FROM heads CROSS JOIN LATERAL (
            SELECT event_type, event_version, failures, next_attempt_at FROM parked_events
            WHERE consumer = $1 AND next_attempt_at IS NOT NULL
              AND (event_type, event_version, failures) > (heads.event_type, heads.event_version, heads.failures)
            ORDER BY event_type, event_version, failures, next_attempt_at
            LIMIT 1
        ) next
    ), rescheduled AS (
        UPDATE parked_events
        SET scheduled_at = now(), next_attempt_at = CASE WHEN next_attempt_at IS NOT NULL THEN now() END
        WHERE ctid = ANY (ARRAY(
            SELECT ctid FROM parked_events
            WHERE scheduled_at > now() + interval '1 minute'
            ORDER BY scheduled_at
            LIMIT 1000
            FOR UPDATE SKIP LOCKED
        ))
    )
    SELECT event_type, event_version, failures,
           (SELECT count(*) FROM (
               SELECT FROM parked_events
               WHERE (consumer, event_type, event_version, failures) = ($1, heads.event_type, heads.event_version, heads.failures)
                 AND next_attempt_at <= now()
               ORDER BY next_attempt_at
               LIMIT 100
           ) due) AS due,
           extract(epoch FROM least(greatest(next_attempt_at, now()), now() + interval '1 hour') - now())::float8
               AS due_in_seconds,
           EXISTS (
               SELECT FROM inbox_subscriptions WHERE consumer = $1 AND event_type || ' v' || event_version = ANY (handlers)
           ) AS has_handler
    FROM heads
    ORDER BY failures, next_attempt_at";

/// The lease of one parked loop on the events that it has in flight. If the process dies, they are
/// due when it ends.
#[derive(Debug)]
pub struct Lease {
    pub id: Uuid,
    pub duration: Duration,
}

/// How much a claim may take.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub events: usize,
    /// Of payloads. The last event may exceed it, so that an event of any size fits.
    pub bytes: usize,
}

#[derive(Debug, FromRow)]
pub struct Claimed {
    pub event_id: Uuid,
    #[sqlx(flatten)]
    pub message: WireMessage,
    #[sqlx(flatten)]
    pub state: ParkedState,
}

/// Leases due events of `queue`, except those that are `in_flight`: an operator may have made one
/// due again.
///
/// First attempts start in the order in which they became due. Retries start with the newest: if
/// thousands of events have failed once and wait for the retry budget, an event that fails now must
/// not queue behind them all. Each failure moves an event to a queue of lower priority, so the
/// older ones follow when the newer ones have had their turn.
pub async fn claim(
    db: &PgPool,
    consumer: &str,
    queue: &Queue,
    capacity: Capacity,
    lease: &Lease,
    in_flight: &[Uuid],
) -> sqlx::Result<Vec<Claimed>> {
    let mut tx = begin_indexed(db).await?;
    let claimed = sqlx::query_as(if queue.failures == 0 {
        claim_sql!("ASC")
    } else {
        claim_sql!("DESC")
    })
    .bind(consumer)
    .bind(&queue.event_type)
    .bind(i64::from(queue.event_version))
    .bind(queue.failures)
    .bind(in_flight)
    .bind(capacity.events as i64)
    .bind(capacity.bytes as i64)
    .bind(lease.id)
    .bind(interval(lease.duration))
    .fetch_all(&mut *tx)
    .await?;
    tx.commit().await?;
    Ok(claimed)
}

macro_rules! claim_sql {
    ($order:literal) => {
        concat!(
            "
    WITH due AS (
        SELECT event_id, octet_length(payload) AS bytes FROM parked_events
        WHERE (consumer, event_type, event_version, failures) = ($1, $2, $3, $4)
          AND next_attempt_at <= now() AND event_id <> ALL ($5)
        ORDER BY next_attempt_at ",
            $order,
            "
        LIMIT $6
        FOR UPDATE SKIP LOCKED
    ), sized AS (
        SELECT event_id, sum(bytes) OVER (ROWS UNBOUNDED PRECEDING) - bytes AS bytes_before FROM due
    )
    UPDATE parked_events SET lease_id = $8, next_attempt_at = now() + $9, scheduled_at = now()
    WHERE consumer = $1 AND event_id = ANY (ARRAY(SELECT event_id FROM sized WHERE bytes_before < $7))
    RETURNING event_id, stream_sequence, subject, headers, payload, attempts::int, failures,
              greatest(0, extract(epoch FROM now() - parked_at))::float8 AS age_seconds"
        )
    };
}
use claim_sql;

/// Extends the lease on these events. Without it, another instance would repeat each call that
/// takes long.
pub async fn renew(
    db: &PgPool,
    consumer: &str,
    lease: &Lease,
    event_ids: &[Uuid],
) -> sqlx::Result<()> {
    let query = sqlx::query(RENEW)
        .bind(consumer)
        .bind(event_ids)
        .bind(lease.id)
        .bind(interval(lease.duration));
    execute_indexed(db, query).await?;
    Ok(())
}

/// Parking an event again clears its `lease_id`, so a late renewal cannot overwrite its backoff.
const RENEW: &str = "
    UPDATE parked_events SET next_attempt_at = now() + $4, scheduled_at = now()
    WHERE consumer = $1 AND event_id = ANY (ARRAY(
        SELECT event_id FROM parked_events
        WHERE consumer = $1 AND event_id = ANY ($2) AND lease_id = $3
        FOR UPDATE SKIP LOCKED
    ))";
