//! The SQL with which an operator settles a dead letter, under the lock that consumers take on its aggregate.

use outbox_core::Envelope;
use serde_json::Value;
use sqlx::PgConnection;
use uuid::Uuid;

/// Locks the event's aggregate and returns its last sequence that took effect; 0 before the first.
pub(crate) async fn lock_sequence(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> Result<i64, sqlx::Error> {
    sqlx::query(CREATE_SEQUENCE).bind(consumer).bind(&event.source).bind(event.aggregate.id).execute(&mut *tx).await?;
    let query = sqlx::query_scalar(LOCK_SEQUENCE).bind(consumer).bind(&event.source).bind(event.aggregate.id);
    query.fetch_one(tx).await
}

/// A consumer takes its lock by the same INSERT, so that it waits for this transaction.
const CREATE_SEQUENCE: &str = "
INSERT INTO inbox_sequences (consumer, source, aggregate_id, last_sequence)
VALUES ($1, $2, $3, 0)
ON CONFLICT DO NOTHING";

const LOCK_SEQUENCE: &str = "
SELECT last_sequence
FROM inbox_sequences
WHERE consumer = $1 AND source = $2 AND aggregate_id = $3
FOR UPDATE";

/// Whether the dead letter is still there, for a caller that holds the lock on its aggregate.
pub(crate) async fn has_dead_letter(tx: &mut PgConnection, id: Uuid) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT EXISTS (SELECT FROM dead_letters WHERE dead_letter_id = $1)")
        .bind(id)
        .fetch_one(tx)
        .await
}

/// Parks the message of a dead letter for its next attempt, now.
pub(crate) async fn park_dead_letter(
    tx: &mut PgConnection,
    dead_letter_id: Uuid,
    event: &Envelope,
) -> Result<(), sqlx::Error> {
    sqlx::query(PARK_DEAD_LETTER)
        .bind(dead_letter_id)
        .bind(event.id)
        .bind(&event.source)
        .bind(event.aggregate.id)
        .bind(event.aggregate.sequence)
        .bind(&event.event_type)
        .execute(tx)
        .await?;
    Ok(())
}

/// The identity comes from the message, because a consumer that could not read it left the columns NULL. An event
/// that is parked already keeps its attempts.
const PARK_DEAD_LETTER: &str = "
INSERT INTO parked_events (consumer, event_id, source, aggregate_id, aggregate_sequence, event_type,
                           subject, headers, payload, reason, attempts, next_attempt_at, last_error)
SELECT consumer, $2, $3, $4, $5, $6,
       subject, headers, payload, 'retry', 0, now(), reason
FROM dead_letters
WHERE dead_letter_id = $1
ON CONFLICT (consumer, event_id) DO UPDATE
SET reason = excluded.reason,
    next_attempt_at = excluded.next_attempt_at,
    last_error = excluded.last_error";

/// Deletes a dead letter and returns its whole row for the record; `None` if another operator settled it first.
pub(crate) async fn delete_dead_letter(tx: &mut PgConnection, id: Uuid) -> Result<Option<Value>, sqlx::Error> {
    sqlx::query_scalar(DELETE_DEAD_LETTER).bind(id).fetch_optional(tx).await
}

/// JSON writes bytes in hexadecimal, so that the record loses nothing.
const DELETE_DEAD_LETTER: &str = "
DELETE FROM dead_letters
WHERE dead_letter_id = $1
RETURNING to_jsonb(dead_letters)";

/// Records the event as processed.
pub(crate) async fn remember(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> Result<(), sqlx::Error> {
    let remembering =
        sqlx::query("INSERT INTO processed_events (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING");
    remembering.bind(consumer).bind(event.id).execute(tx).await?;
    Ok(())
}

/// Makes the event the last of its aggregate, and makes the event parked behind it due.
pub(crate) async fn skip_to(tx: &mut PgConnection, consumer: &str, event: &Envelope) -> Result<(), sqlx::Error> {
    for sql in [SET_SEQUENCE, WAKE_NEXT] {
        sqlx::query(sql)
            .bind(consumer)
            .bind(&event.source)
            .bind(event.aggregate.id)
            .bind(event.aggregate.sequence)
            .execute(&mut *tx)
            .await?;
    }
    Ok(())
}

const SET_SEQUENCE: &str = "
UPDATE inbox_sequences
SET last_sequence = $4
WHERE consumer = $1 AND source = $2 AND aggregate_id = $3";

/// Under the aggregate's lock: a consumer parks the next event either before this statement, which wakes it, or
/// after it, when the event is no longer behind a gap.
const WAKE_NEXT: &str = "
UPDATE parked_events
SET next_attempt_at = now()
WHERE consumer = $1 AND source = $2 AND aggregate_id = $3
  AND aggregate_sequence = $4 + 1
  AND reason = 'gap'";
