//! The SQL of `dead_letters`: the messages that the consumer has given up on, and that wait for an
//! operator.

use sqlx::PgExecutor;
use sqlx::types::Json;
use uuid::Uuid;

use crate::consumer::subscription::Subscription;
use crate::db::replace_nul;
use crate::event::{Envelope, WireMessage};

/// Stores a dead letter, and logs an error. If the dead letter is stored already, this function
/// does neither, so a redelivery causes no second row and no second log line.
///
/// `event` is `None` for a malformed message. Such a message has no event id, so its stream
/// sequence identifies the dead letter.
pub async fn insert(
    db: impl PgExecutor<'_>,
    subscription: &Subscription,
    message: &WireMessage,
    event: Option<&Envelope>,
    attempts: i32,
    reason: &str,
) -> sqlx::Result<()> {
    let inserted = sqlx::query(INSERT)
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
            "the event is a dead letter; it waits for `outboxctl dead-letters retry` or `discard`"
        );
    }
    Ok(())
}

const INSERT: &str = "
    INSERT INTO dead_letters (dead_letter_id, consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
                              event_type, stream, stream_sequence, subject, headers, payload, reason, attempts)
    VALUES ($1, $2, $3, $4, $5, $6, $7, $8, $9, $10, $11, $12, $13, $14, $15)
    ON CONFLICT DO NOTHING";
