//! Events that cannot take effect now: parked events wait in the database, and dead letters wait for an operator.

use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::types::Json;
use sqlx::{FromRow, PgConnection, PgExecutor, PgPool, Postgres, Row};
use uuid::Uuid;

use super::inbox::{self, Delivery, Outcome, ParkedState, State, Verdict};
use super::subscription::Subscription;
use crate::config::ConsumerConfig;
use crate::database::{interval, replace_nul};
use crate::event::{Envelope, WireMessage};
use crate::incidents::{self, IncidentKind, LostRange};

/// What to store about an event that was not applied.
#[derive(Debug)]
pub enum Disposition {
    Retry { attempts: i32, delay: Duration, error: String },
    WaitForGap,
    DeadLetter { attempts: i32, reason: String },
}

/// Parks the event or makes it a dead letter. It decides under the aggregate's lock, because another instance may have applied
/// this event or its predecessor meanwhile. Returns `None` if the event can now be handled.
pub async fn park_or_dead_letter(
    tx: &mut PgConnection,
    subscription: &Subscription,
    config: &ConsumerConfig,
    delivery: &Delivery,
    failure: Option<Disposition>,
) -> sqlx::Result<Option<Outcome>> {
    let Delivery { message, event, parked, .. } = delivery;
    let ParkedState { attempts, is_overdue, .. } = parked.unwrap_or_default();
    let consumer = &subscription.durable;
    let state = lock(tx, consumer, event).await?;
    let disposition = match (state.verdict(event), failure) {
        (Verdict::Next, None) => return Ok(None),
        (Verdict::Next, Some(failure)) => failure,
        (Verdict::Recorded(outcome), _) => {
            delete(tx, consumer, event.id).await?;
            return Ok(Some(outcome));
        }
        (Verdict::Conflict(reason), _) => {
            let at = message.stream_sequence.unwrap_or_default();
            let stream = &subscription.stream.name;
            incidents::open(&mut *tx, IncidentKind::EventConflict, stream, Some(consumer), LostRange::new(at, at))
                .await?;
            Disposition::DeadLetter { attempts, reason }
        }
        (Verdict::OutOfOrder, _) if !is_overdue || has_earlier_event(tx, consumer, event).await? => {
            Disposition::WaitForGap
        }
        (Verdict::OutOfOrder, _) => {
            let reason = format!("event {} of its aggregate is missing", state.last_sequence + 1);
            Disposition::DeadLetter { attempts, reason }
        }
    };
    match disposition {
        Disposition::WaitForGap => park(tx, consumer, delivery, attempts, config.gap_deadline, None).await?,
        Disposition::Retry { attempts, delay, error } => {
            park(tx, consumer, delivery, attempts, delay, Some(&error)).await?
        }
        Disposition::DeadLetter { attempts, reason } => {
            dead_letter(&mut *tx, subscription, message, Some(event), attempts, &reason).await?;
            delete(tx, consumer, event.id).await?;
            return Ok(Some(Outcome::Dead));
        }
    }
    Ok(Some(Outcome::Parked))
}

/// Binds the consumer and the event's source, aggregate type and key as $1 to $4.
pub fn aggregate_query<'q>(sql: &'static str, consumer: &str, event: &Envelope) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(sql).bind(consumer).bind(&event.source).bind(&event.aggregate.kind).bind(&event.aggregate.key)
}

/// Locks the event's aggregate until the end of the transaction, and reads its state.
pub async fn lock(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> sqlx::Result<State> {
    set_last_sequence(tx, consumer, event, 0).await?;
    inbox::load(tx, consumer, &[event]).await?.pop().ok_or(sqlx::Error::RowNotFound)
}

/// Moves the event's aggregate forward to `sequence`, without an effect. It locks the row even if nothing changes.
pub async fn set_last_sequence(
    tx: &mut PgConnection,
    consumer: &str,
    event: &Envelope,
    sequence: i64,
) -> sqlx::Result<()> {
    aggregate_query(SET_LAST_SEQUENCE, consumer, event).bind(sequence).execute(tx).await.map(drop)
}

const SET_LAST_SEQUENCE: &str = "
    INSERT INTO inbox_sequences AS stored (consumer, source, aggregate_type, aggregate_id, last_sequence)
    VALUES ($1, $2, $3, $4, $5)
    ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = $5, last_event_id = NULL, last_event_time = NULL
    WHERE stored.last_sequence < $5";

/// Returns true if an earlier event of the aggregate is parked or a dead letter. A retry or an operator will then close the gap.
pub async fn has_earlier_event(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> sqlx::Result<bool> {
    aggregate_query(HAS_EARLIER_EVENT, consumer, event).bind(event.sequence).fetch_one(tx).await?.try_get(0)
}

const HAS_EARLIER_EVENT: &str = "
    SELECT EXISTS (
        SELECT FROM parked_events
        WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence < $5
    ) OR EXISTS (
        SELECT FROM dead_letters
        WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND aggregate_sequence < $5
    )";

/// Parks an event for `delay`: for a retry after `error`, or else for a gap. Its attempts never fall.
pub async fn park(
    tx: &mut PgConnection,
    consumer: &str,
    delivery: &Delivery,
    attempts: i32,
    delay: Duration,
    error: Option<&str>,
) -> sqlx::Result<()> {
    let Delivery { message, event, .. } = delivery;
    aggregate_query(PARK, consumer, event)
        .bind(event.sequence)
        .bind(event.id)
        .bind(&event.event_type)
        .bind(message.stream_sequence)
        .bind(&message.subject)
        .bind(Json(&message.headers))
        .bind(&*message.payload)
        .bind(if error.is_some() { "retry" } else { "gap" })
        .bind(attempts)
        .bind(interval(delay))
        .bind(error.map(replace_nul))
        .execute(tx)
        .await
        .map(drop)
}

const PARK: &str = "
    INSERT INTO parked_events AS stored
        (consumer, source, aggregate_type, aggregate_id, aggregate_sequence, event_id, event_type,
         stream_sequence, subject, headers, payload, reason, attempts, next_attempt_at, last_error)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, now() + $14, $15)
    ON CONFLICT (consumer, event_id) DO UPDATE
    SET reason = $12, attempts = greatest(stored.attempts, $13), next_attempt_at = now() + $14,
        scheduled_at = now(), parked_at = least(stored.parked_at, now()), last_error = coalesce($15, stored.last_error)";

pub async fn delete(tx: &mut PgConnection, consumer: &str, event_id: Uuid) -> sqlx::Result<()> {
    let sql = "DELETE FROM parked_events WHERE consumer = $1 AND event_id = $2";
    sqlx::query(sql).bind(consumer).bind(event_id).execute(tx).await.map(drop)
}

/// Stores and logs a dead letter, once. A malformed message has no `event`, and its stream sequence identifies it.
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

#[derive(Debug, FromRow)]
pub struct Due {
    pub event_id: Uuid,
    #[sqlx(flatten)]
    pub message: WireMessage,
    #[sqlx(flatten)]
    pub state: ParkedState,
}

/// Leases up to `limit` due events for the ack wait, except those of `paused_types` and those that are still `in_flight`.
pub async fn claim_due(
    db: &PgPool,
    consumer: &str,
    config: &ConsumerConfig,
    limit: usize,
    paused_types: &[&str],
    in_flight: &[Uuid],
) -> sqlx::Result<Vec<Due>> {
    sqlx::query_as(CLAIM_DUE)
        .bind(consumer)
        .bind(limit as i64)
        .bind(interval(config.ack_wait))
        .bind(interval(config.gap_deadline))
        .bind(paused_types)
        .bind(in_flight)
        .fetch_all(db)
        .await
}

/// A gap is overdue only if it is found soon after its deadline. Otherwise the clock jumped or no consumer ran, and the missing
/// event has had no time to arrive.
const CLAIM_DUE: &str = "
    WITH due AS (
        SELECT event_id, stream_sequence, subject, headers, payload, attempts::int, aggregate_sequence,
               greatest(0, extract(epoch FROM now() - parked_at))::float8 AS age_seconds,
               reason = 'gap' AND next_attempt_at > now() - interval '1 minute' AND parked_at <= now() - $4::interval
                   AS is_overdue
        FROM parked_events
        WHERE consumer = $1 AND event_type <> ALL ($5) AND event_id <> ALL ($6)
          AND (next_attempt_at <= now() OR scheduled_at > now() + interval '1 minute')
        ORDER BY next_attempt_at
        LIMIT $2
        FOR UPDATE SKIP LOCKED
    ), leased AS (
        UPDATE parked_events SET next_attempt_at = now() + $3, scheduled_at = now()
        WHERE consumer = $1 AND event_id = ANY (ARRAY(SELECT event_id FROM due))
    )
    SELECT * FROM due ORDER BY aggregate_sequence";
