//! Events that cannot take effect now: parked events wait in the database, and dead letters wait
//! for an operator.

use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::types::Json;
use sqlx::{PgConnection, PgExecutor, Postgres};
use uuid::Uuid;

use super::inbox::{self, InFlight, Outcome, ParkedState, State, Verdict};
use super::subscription::Subscription;
use crate::db::{interval, replace_nul};
use crate::event::{Envelope, WireMessage};
use crate::recovery::incidents::{self, IncidentKind, LostRange};

/// What becomes of an event that is the next one of its aggregate, and was not applied.
#[derive(Debug)]
pub enum Disposition {
    /// Its handler has failed.
    Retry {
        attempts: i32,
        delay: Duration,
        error: String,
    },
    /// Its handler was not called: it is paused, or another release has it.
    Postpone(Duration),
    DeadLetter {
        attempts: i32,
        reason: String,
    },
}

/// Why an event is parked: the column `reason`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::IntoStaticStr, strum::VariantNames)]
#[strum(serialize_all = "lowercase")]
pub enum Reason {
    /// It waits for an earlier event of its aggregate.
    Gap,
    /// It waits for its first attempt.
    Ready,
    /// It waits for its next attempt.
    Retry,
}

/// What [`park_or_dead_letter`] has done.
#[derive(Debug, Clone, Copy)]
pub enum Stored {
    Parked(Reason),
    /// The event is a duplicate or a dead letter.
    Finished(Outcome),
    /// Nothing, because the event can now be handled.
    Nothing,
}

/// Parks the event or makes it a dead letter. `disposition` is `None` if the event did not look
/// like the next one.
///
/// It decides under the aggregate's lock. Otherwise another instance could apply the predecessor
/// and find no successor to wake, just before this one parks the successor, which would then wait
/// for ever.
pub async fn park_or_dead_letter(
    tx: &mut PgConnection,
    subscription: &Subscription,
    in_flight: &InFlight,
    disposition: Option<Disposition>,
) -> sqlx::Result<Stored> {
    let InFlight { message, event, .. } = in_flight;
    let consumer = &subscription.durable;
    let state = in_flight.state();
    let disposition = match (lock(tx, consumer, event).await?.verdict(event), disposition) {
        (Verdict::Next, None) => return Ok(Stored::Nothing),
        (Verdict::Next, Some(disposition)) => disposition,
        (Verdict::Recorded(outcome), _) => {
            delete(tx, consumer, event.id).await?;
            return Ok(Stored::Finished(outcome));
        }
        (Verdict::OutOfOrder, _) => {
            return park(tx, consumer, in_flight, state, None, None)
                .await
                .map(Stored::Parked);
        }
        (Verdict::Conflict(reason), _) => {
            let at = message.stream_sequence.unwrap_or_default();
            let stream = &subscription.stream.name;
            incidents::open(
                &mut *tx,
                IncidentKind::EventConflict,
                stream,
                Some(consumer),
                LostRange::new(at, at),
            )
            .await?;
            Disposition::DeadLetter {
                attempts: state.attempts,
                reason,
            }
        }
    };
    match disposition {
        Disposition::Retry {
            attempts,
            delay,
            error,
        } => {
            let state = ParkedState {
                attempts,
                failures: state.failures + 1,
                ..state
            };
            park(tx, consumer, in_flight, state, Some(delay), Some(&error))
                .await
                .map(Stored::Parked)
        }
        Disposition::Postpone(delay) => park(tx, consumer, in_flight, state, Some(delay), None)
            .await
            .map(Stored::Parked),
        Disposition::DeadLetter { attempts, reason } => {
            dead_letter(
                &mut *tx,
                subscription,
                message,
                Some(event),
                attempts,
                &reason,
            )
            .await?;
            delete(tx, consumer, event.id).await?;
            explain_gap(tx, consumer, event).await?;
            Ok(Stored::Finished(Outcome::Dead))
        }
    }
}

/// Binds the consumer and the event's source, aggregate type and key as $1 to $4.
pub fn aggregate_query<'q>(
    sql: &'static str,
    consumer: &str,
    event: &Envelope,
) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(sql)
        .bind(consumer)
        .bind(&event.source)
        .bind(&event.aggregate.kind)
        .bind(&event.aggregate.key)
}

/// Locks the event's aggregate until the end of the transaction, and reads its state.
pub async fn lock(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> sqlx::Result<State> {
    set_last_sequence(tx, consumer, event, 0).await?;
    inbox::load(tx, consumer, &[event])
        .await?
        .pop()
        .ok_or(sqlx::Error::RowNotFound)
}

/// Moves the event's aggregate forward to `sequence`, without an effect. It locks the row even if
/// nothing changes.
pub async fn set_last_sequence(
    tx: &mut PgConnection,
    consumer: &str,
    event: &Envelope,
    sequence: i64,
) -> sqlx::Result<()> {
    aggregate_query(SET_LAST_SEQUENCE, consumer, event)
        .bind(sequence)
        .execute(tx)
        .await?;
    Ok(())
}

const SET_LAST_SEQUENCE: &str = "
    INSERT INTO inbox_sequences AS stored (consumer, source, aggregate_type, aggregate_id, last_sequence)
    VALUES ($1, $2, $3, $4, $5)
    ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = $5, last_event_id = NULL, last_event_time = NULL
    WHERE stored.last_sequence < $5";

/// Returns true if an earlier event of the aggregate is parked or a dead letter.
#[cfg(feature = "admin")]
pub async fn has_earlier_event(
    tx: &mut PgConnection,
    consumer: &str,
    event: &Envelope,
) -> sqlx::Result<bool> {
    use sqlx::Row;

    aggregate_query(HAS_EARLIER_EVENT, consumer, event)
        .bind(event.sequence)
        .fetch_one(tx)
        .await?
        .try_get(0)
}

#[cfg(feature = "admin")]
const HAS_EARLIER_EVENT: &str = "
    SELECT EXISTS (
        SELECT FROM parked_events
        WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence < $5
    ) OR EXISTS (
        SELECT FROM dead_letters
        WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence < $5
    )";

/// Parks an event for `delay`, or without one until its predecessor wakes it. The caller has locked
/// its aggregate.
pub async fn park(
    tx: &mut PgConnection,
    consumer: &str,
    in_flight: &InFlight,
    state: ParkedState,
    delay: Option<Duration>,
    error: Option<&str>,
) -> sqlx::Result<Reason> {
    let InFlight { message, event, .. } = in_flight;
    let reason = match delay {
        None => Reason::Gap,
        Some(_) if state.failures == 0 => Reason::Ready,
        Some(_) => Reason::Retry,
    };
    aggregate_query(PARK, consumer, event)
        .bind(event.sequence)
        .bind(event.id)
        .bind(&event.event_type)
        .bind(i64::from(event.version))
        .bind(message.stream_sequence)
        .bind(&message.subject)
        .bind(Json(&message.headers))
        .bind(&*message.payload)
        .bind(<&str>::from(reason))
        .bind(state.attempts)
        .bind(state.failures)
        .bind(delay.map(interval))
        .bind(error.map(replace_nul))
        .execute(&mut *tx)
        .await?;
    // A parked event has done this when it was first parked.
    if in_flight.parked.is_none() {
        explain_gap(tx, consumer, event).await?;
    }
    Ok(reason)
}

/// The counts never fall, because a redelivery from the broker does not know them.
const PARK: &str = "
    INSERT INTO parked_events AS stored
        (consumer, source, aggregate_type, aggregate_id, aggregate_sequence, event_id, event_type, event_version,
         stream_sequence, subject, headers, payload, reason, attempts, failures, next_attempt_at, last_error,
         is_predecessor_missing)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15, now() + $16, $17,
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
    SET reason = $13, event_version = $8, is_predecessor_missing = excluded.is_predecessor_missing,
        attempts = greatest(stored.attempts, $14), failures = greatest(stored.failures, $15),
        next_attempt_at = now() + $16, scheduled_at = now(), lease_id = NULL,
        parked_at = least(stored.parked_at, now()), last_error = coalesce($17, stored.last_error)";

/// Notes that the event has arrived. If its successor was parked before it, that one waits on, but
/// not for a missing event.
async fn explain_gap(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> sqlx::Result<()> {
    aggregate_query(EXPLAIN_GAP, consumer, event)
        .bind(event.sequence.saturating_add(1))
        .execute(tx)
        .await?;
    Ok(())
}

const EXPLAIN_GAP: &str = "
    UPDATE parked_events SET is_predecessor_missing = false
    WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence = $5
      AND is_predecessor_missing";

pub async fn delete(tx: &mut PgConnection, consumer: &str, event_id: Uuid) -> sqlx::Result<()> {
    let sql = "DELETE FROM parked_events WHERE consumer = $1 AND event_id = $2";
    sqlx::query(sql)
        .bind(consumer)
        .bind(event_id)
        .execute(tx)
        .await?;
    Ok(())
}

/// Stores and logs a dead letter, once. A malformed message has no `event`, and its stream sequence
/// identifies it.
pub async fn dead_letter(
    db: impl PgExecutor<'_>,
    subscription: &Subscription,
    message: &WireMessage,
    event: Option<&Envelope>,
    attempts: i32,
    reason: &str,
) -> sqlx::Result<()> {
    let inserted = sqlx::query(DEAD_LETTER)
        .bind(Uuid::now_v7())
        .bind(&subscription.durable)
        .bind(event.map(|e| e.id))
        .bind(event.map(|e| &e.source))
        .bind(event.map(|e| &e.aggregate.kind))
        .bind(event.map(|e| &e.aggregate.key))
        .bind(event.map(|e| e.sequence))
        .bind(event.map(|e| &e.event_type))
        .bind(&subscription.stream.name)
        .bind(message.stream_sequence)
        .bind(&message.subject)
        .bind(Json(&message.headers))
        .bind(&*message.payload)
        .bind(replace_nul(reason))
        .bind(attempts)
        .execute(db)
        .await?;
    if inserted.rows_affected() > 0 {
        tracing::error!(
            event_id = event.map(|e| tracing::field::display(e.id)),
            aggregate_id = event.map(|e| &e.aggregate.key),
            correlation_id = event.map(|e| &e.context.correlation_id),
            trace_id = event.and_then(|e| e.context.trace_id()),
            subject = message.subject,
            attempts,
            error = reason,
            "the event is a dead letter"
        );
    }
    Ok(())
}

const DEAD_LETTER: &str = "
    INSERT INTO dead_letters (dead_letter_id, consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
                              event_type, stream, stream_sequence, subject, headers, payload, reason, attempts)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15)
    ON CONFLICT DO NOTHING";
