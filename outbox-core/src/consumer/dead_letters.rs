//! The SQL of dead letters, which the consumer gives up and an operator retries or discards.

use sqlx::PgConnection;
use sqlx::types::Json;
use uuid::Uuid;

use crate::database::{column, replace_nul};
use crate::event::{Envelope, WireMessage};

/// A message that the consumer gives up.
#[derive(Debug)]
pub struct DeadLetter<'a> {
    pub message: &'a WireMessage,
    /// `None` if the message is illegible and has a stream position, which then identifies it.
    pub event_id: Option<Uuid>,
    pub envelope: Option<&'a Envelope>,
    pub reason: &'a str,
    pub attempts: i32,
}

impl DeadLetter<'_> {
    pub fn log(&self) {
        tracing::error!(
            event_id = self.event_id.map(tracing::field::display),
            aggregate_id = self.envelope.map(|envelope| tracing::field::display(envelope.aggregate.id)),
            correlation_id = self.envelope.map(|envelope| &*envelope.context.correlation_id),
            trace_id = self.envelope.and_then(|envelope| envelope.context.trace_id()),
            subject = self.message.subject,
            attempts = self.attempts,
            error = self.reason,
            "the event is a dead letter"
        );
    }
}

/// Stores dead letters and returns how many are new. One that is stored already stays as it is.
pub async fn dead_letter(
    tx: &mut PgConnection,
    consumer: &str,
    letters: &[DeadLetter<'_>],
) -> Result<u64, sqlx::Error> {
    if letters.is_empty() {
        return Ok(0);
    }
    let position = |letter: &DeadLetter<'_>| letter.message.position.clone();
    let done = sqlx::query(DEAD_LETTER)
        .bind(consumer)
        .bind(column(letters, |_| Uuid::now_v7()))
        .bind(column(letters, |l| l.event_id))
        .bind(column(letters, |l| l.envelope.map(|e| e.source.as_str())))
        .bind(column(letters, |l| l.envelope.map(|e| e.aggregate.id)))
        .bind(column(letters, |l| l.envelope.map(|e| e.aggregate.sequence)))
        .bind(column(letters, |l| l.envelope.map(|e| e.event_type.as_str())))
        .bind(column(letters, |l| position(l).map(|p| p.stream)))
        .bind(column(letters, |l| position(l).map(|p| p.sequence as i64)))
        .bind(column(letters, |l| l.message.subject.as_str()))
        .bind(column(letters, |l| Json(&l.message.headers)))
        .bind(column(letters, |l| l.message.payload.as_ref()))
        .bind(column(letters, |l| replace_nul(l.reason)))
        .bind(column(letters, |l| l.attempts))
        .execute(tx)
        .await?;
    Ok(done.rows_affected())
}

const DEAD_LETTER: &str = "
INSERT INTO dead_letters (consumer, dead_letter_id, event_id, source, aggregate_id, aggregate_sequence, event_type,
                          stream, stream_sequence, subject, headers, payload, reason, attempts)
SELECT $1, * FROM unnest($2::uuid[], $3::uuid[], $4::text[], $5::uuid[], $6::bigint[], $7::text[], $8::text[],
                         $9::bigint[], $10::text[], $11::jsonb[], $12::bytea[], $13::text[], $14::int[])
ON CONFLICT DO NOTHING";
