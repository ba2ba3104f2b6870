//! The SQL of `parked_events`, the table in which events wait for a retry or for an earlier event.
//! `parking` inserts and deletes single events. The parked loop lists the queues, claims events
//! from a queue, and renews its leases.
//!
//! A *queue* is the set of parked events that have the same type, the same version and the same
//! number of failures, such as all `OrderCreated` events of version 1 that have failed twice. A
//! queue is one range of the index `parked_events_queues`, so each statement reads a bounded number
//! of rows, however many events wait. An event behind a *gap*, which waits for an earlier event of
//! its aggregate, has no due time and is not in that index at all.
//!
//! A statement that finds events by their ids writes `(consumer = $1) IS TRUE`, so that PostgreSQL
//! uses the primary key. Above `inbox_load`, `schema.sql` shows what happens otherwise.

use std::time::Duration;

use sqlx::types::Json;
use sqlx::{FromRow, PgConnection, PgPool};
use uuid::Uuid;

use crate::consumer::inbox::{InFlight, ParkedState, aggregate_query};
use crate::consumer::releases::event_types::KnownType;
use crate::consumer::releases::other_filters;
use crate::db::{begin_indexed, interval, replace_nul};
use crate::event::{Envelope, WireMessage};

/// Why an event is parked. This is the value of the column `reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum ParkedReason {
    /// The event waits for an earlier event of its aggregate.
    Gap,
    /// The event is the next one of its aggregate and has never failed. For example, its
    /// predecessor has just taken effect, or its handler is paused or missing.
    Ready,
    /// The event has failed, and waits for its next attempt.
    Retry,
}

/// What a parked event waits for.
#[derive(Debug, Clone, Copy)]
pub enum Wait<'a> {
    /// The event has no due time, until the commit of its predecessor makes it due.
    Predecessor,
    /// The event is due after this time. If the event has just failed, this also has the error.
    Delay(Duration, Option<&'a str>),
    /// The same, if that time is the end of the handler's pause.
    Pause(Duration, Option<&'a str>),
    /// The event is due, but only a release with a handler for it claims from its queue.
    Handler,
    /// The same for a release with this subject filter.
    Filter(&'a str),
}

/// Parks an event, or updates the row of an event that is parked already. The caller must have locked
/// the event's aggregate.
pub async fn park(
    tx: &mut PgConnection,
    consumer: &str,
    in_flight: &InFlight,
    state: ParkedState,
    wait: Wait<'_>,
) -> sqlx::Result<ParkedReason> {
    let InFlight { message, event, .. } = in_flight;
    let (delay, error) = match wait {
        Wait::Predecessor => (None, None),
        Wait::Delay(delay, error) | Wait::Pause(delay, error) => (Some(delay), error),
        Wait::Handler | Wait::Filter(_) => (Some(Duration::ZERO), None),
    };
    let (event_type, version) = match wait {
        Wait::Filter(filter) => (other_filters::type_of(filter), other_filters::VERSION),
        _ => (event.event_type.clone(), event.version),
    };
    let reason = match delay {
        None => ParkedReason::Gap,
        Some(_) if state.failures == 0 => ParkedReason::Ready,
        Some(_) => ParkedReason::Retry,
    };
    aggregate_query(PARK, consumer, event)
        .bind(event.sequence)
        .bind(event.id)
        .bind(event_type)
        .bind(i64::from(version))
        .bind(message.stream_sequence)
        .bind(&message.subject)
        .bind(Json(&message.headers))
        .bind(&*message.payload)
        .bind(<&str>::from(reason))
        .bind(state.attempts)
        .bind(state.failures)
        .bind(delay.map(interval))
        .bind(error.map(replace_nul))
        .bind(matches!(wait, Wait::Pause(..)))
        .execute(&mut *tx)
        .await?;
    // Skip this when the event is parked again, because its successor was updated the first time.
    if in_flight.parked.is_none() {
        clear_missing_predecessor(tx, consumer, event).await?;
    }
    Ok(reason)
}

/// `attempts` and `failures` never fall. A message that the broker has redelivered starts with both
/// counts at zero, and must not reset the counts of its parked copy.
///
/// `is_predecessor_missing` is true if the event is behind a gap, and the previous event is neither
/// parked nor a dead letter.
const PARK: &str = "
    INSERT INTO parked_events AS stored
        (consumer, source, aggregate_type, aggregate_id, aggregate_sequence, event_id, event_type, event_version,
         stream_sequence, subject, headers, payload, reason, attempts, failures, next_attempt_at, last_error,
         paused_until, is_predecessor_missing)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, now() + $16, $17,
            CASE WHEN $18 THEN now() + $16 END,
            $13 = 'gap' AND NOT EXISTS (
                SELECT FROM (
                    SELECT consumer, source, aggregate_type FROM parked_events
                    WHERE aggregate_id = $4 AND aggregate_sequence = $5 - 1
                    UNION ALL
                    SELECT consumer, source, aggregate_type FROM dead_letters
                    WHERE aggregate_id = $4 AND aggregate_sequence = $5 - 1
                    OFFSET 0
                ) predecessor
                WHERE (consumer, source, aggregate_type) = ($1, $2, $3)
            ))
    ON CONFLICT (consumer, event_id) DO UPDATE
    SET reason = $13, event_type = $7, event_version = $8, is_predecessor_missing = excluded.is_predecessor_missing,
        attempts = greatest(stored.attempts, $14), failures = greatest(stored.failures, $15),
        next_attempt_at = now() + $16, scheduled_at = now(), lease_id = NULL, paused_until = excluded.paused_until,
        parked_at = least(stored.parked_at, now()), last_error = coalesce($17, stored.last_error)";

/// Tells a parked successor that this event has arrived. For example, event 3 was parked first, and
/// event 2 is now parked for a retry. Event 3 goes on waiting, but no alert should say that event 2
/// is missing.
pub async fn clear_missing_predecessor(
    tx: &mut PgConnection,
    consumer: &str,
    event: &Envelope,
) -> sqlx::Result<()> {
    aggregate_query(CLEAR_MISSING_PREDECESSOR, consumer, event)
        .bind(event.sequence.saturating_add(1))
        .execute(tx)
        .await?;
    Ok(())
}

const CLEAR_MISSING_PREDECESSOR: &str = "
    UPDATE parked_events SET is_predecessor_missing = false
    WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence = $5
      AND is_predecessor_missing";

pub async fn delete(tx: &mut PgConnection, consumer: &str, event_id: Uuid) -> sqlx::Result<()> {
    let sql = "DELETE FROM parked_events WHERE event_id = $2 AND (consumer = $1) IS TRUE";
    sqlx::query(sql)
        .bind(consumer)
        .bind(event_id)
        .execute(tx)
        .await?;
    Ok(())
}

#[derive(Debug, FromRow)]
pub struct Queue {
    pub event_type: String,
    #[sqlx(try_from = "i64")]
    pub event_version: u32,
    pub failures: i32,
    /// The number of due events. The query stops counting at 100.
    #[sqlx(try_from = "i64")]
    pub due: usize,
    /// The time until the queue's first event is due, at most one hour. 0 if an event is due now.
    pub due_in_seconds: f64,
    /// The queue's first event has been due for more than ten seconds.
    pub is_overdue: bool,
    #[sqlx(flatten)]
    pub known: KnownType,
}

/// Lists the queues that are not empty, beginning with those that have the fewest failures.
pub async fn list(db: &PgPool, consumer: &str) -> sqlx::Result<Vec<Queue>> {
    let mut tx = begin_indexed(db).await?;
    let queues = sqlx::query_as(LIST)
        .bind(consumer)
        .fetch_all(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(queues)
}

/// `heads` is a loose index scan: the scan jumps from the first index entry of one queue to the
/// first entry of the next queue, and so does not read the events in between.
///
/// `rescheduled` handles a database clock that was set back. If the clock goes back by a day, an
/// event that was scheduled just before would wait for that whole day. So an event that seems to
/// have been scheduled in the future becomes due now, unless the event is behind a gap.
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
           next_attempt_at < now() - interval '10 seconds' AS is_overdue,
           EXISTS (
               SELECT FROM inbox_subscriptions WHERE consumer = $1 AND event_type || ' v' || event_version = ANY (handlers)
           ) AS has_handler,
           (SELECT is_ignored FROM inbox_event_types WHERE consumer = $1 AND event_type = heads.event_type)
    FROM heads
    ORDER BY failures, next_attempt_at";

/// How much a claim may take.
#[derive(Debug, Clone, Copy)]
pub struct Capacity {
    pub events: usize,
    /// The limit on the total size of the payloads. The last event of a claim may exceed the limit,
    /// so that an event of any size can be claimed.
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

/// Claims due events of `queue`. The claim is a lease: it moves each event's `next_attempt_at` to
/// the end of the lease, so other instances skip the event, and the event is due again if this
/// process dies. The events in `in_flight` are never claimed. This instance is still working on
/// them, but an operator may have made one of them due again.
///
/// First attempts start in the order in which they became due. Retries start with the newest.
/// Suppose that thousands of events have failed once and wait for the retry budget: an event that
/// fails now must not wait behind them all. The older events still get their turn, because each
/// further failure moves a newer event to a queue of lower priority.
pub async fn claim(
    db: &PgPool,
    consumer: &str,
    queue: &Queue,
    capacity: Capacity,
    lease_id: Uuid,
    lease: Duration,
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
    .bind(lease_id)
    .bind(interval(lease))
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
    WHERE (consumer = $1) IS TRUE AND event_id = ANY (ARRAY(SELECT event_id FROM sized WHERE bytes_before < $7))
    RETURNING event_id, stream_sequence, subject, headers, payload, attempts::int, failures,
              greatest(0, extract(epoch FROM now() - parked_at))::float8 AS age_seconds"
        )
    };
}
use claim_sql;

/// Extends the lease on these events to `lease` from now, and returns the ids of the renewed
/// events. An event is left out if it no longer has this `lease_id`, or if its row is locked.
pub async fn renew(
    db: &PgPool,
    consumer: &str,
    lease_id: Uuid,
    lease: Duration,
    event_ids: &[Uuid],
) -> sqlx::Result<Vec<Uuid>> {
    let mut tx = begin_indexed(db).await?;
    let renewed = sqlx::query_scalar(RENEW)
        .bind(consumer)
        .bind(event_ids)
        .bind(lease_id)
        .bind(interval(lease))
        .fetch_all(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(renewed)
}

/// Parking an event again clears the event's `lease_id`. So a renewal that arrives late cannot
/// overwrite the backoff of an event that has just failed.
const RENEW: &str = "
    UPDATE parked_events SET next_attempt_at = now() + $4, scheduled_at = now()
    WHERE (consumer = $1) IS TRUE AND event_id = ANY (ARRAY(
        SELECT event_id FROM parked_events
        WHERE (consumer = $1) IS TRUE AND event_id = ANY ($2) AND lease_id = $3
        FOR UPDATE SKIP LOCKED
    ))
    RETURNING event_id";
