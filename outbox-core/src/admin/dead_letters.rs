//! Reads dead letters: the events that a consumer gave up on.

use std::collections::BTreeMap;

use serde::Serialize;
use sqlx::FromRow;
use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;
use super::selection::Selection;
use crate::database::column;
use crate::{Envelope, WireError, WireMessage};

/// A dead letter without its contents. The identity is missing if the message had none that can be read.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct DeadLetter {
    pub dead_letter_id: Uuid,
    pub consumer: String,
    pub event_id: Option<Uuid>,
    pub source: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_sequence: Option<i64>,
    pub stream: Option<String>,
    pub stream_sequence: Option<i64>,
    pub subject: String,
    pub reason: String,
    pub attempts: i32,
    pub dead_at: String,
}

/// The message of a dead letter.
#[derive(Debug, Clone, Serialize)]
pub struct DeadLetterContents {
    /// Its headers, as on the wire.
    pub headers: BTreeMap<String, String>,
    /// Its payload; U+FFFD stands for bytes that are not UTF-8.
    pub payload: String,
    /// Why its identity cannot be read. Such a dead letter can only be discarded.
    pub illegible: Option<String>,
}

/// A dead letter as it is stored.
#[derive(Debug, FromRow)]
pub(crate) struct StoredDeadLetter {
    #[sqlx(flatten)]
    pub(crate) letter: DeadLetter,
    #[sqlx(flatten)]
    pub(crate) message: WireMessage,
}

impl StoredDeadLetter {
    /// Reads the event's identity from the message.
    pub(crate) fn envelope(&self) -> Result<Envelope, WireError> {
        Envelope::read(&self.message)
    }

    fn open(self) -> (DeadLetter, DeadLetterContents) {
        let illegible = self.envelope().err().map(|error| error.to_string());
        let payload = String::from_utf8_lossy(&self.message.payload).into_owned();
        (self.letter, DeadLetterContents { headers: self.message.headers, payload, illegible })
    }
}

/// The selected dead letters. An id may be the dead letter's or its event's.
pub async fn dead_letters(operator: &Operator, selection: &Selection) -> Result<Vec<DeadLetter>, OperatorError> {
    Ok(selection.query(DEAD_LETTERS).fetch_all(&operator.db).await?)
}

/// The selected dead letters with their messages.
pub async fn open_dead_letters(
    operator: &Operator,
    selection: &Selection,
) -> Result<Vec<(DeadLetter, DeadLetterContents)>, OperatorError> {
    Ok(read_messages(operator, Queue::DeadLetters, selection).await?.into_iter().map(StoredDeadLetter::open).collect())
}

/// Where a consumer keeps an event that it has not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Queue {
    /// `dead_letters`.
    DeadLetters,
    /// `parked_events`.
    Parked,
}

/// Reads parked events in the shape of dead letters too.
pub(crate) async fn read_messages(
    operator: &Operator,
    queue: Queue,
    selection: &Selection,
) -> sqlx::Result<Vec<StoredDeadLetter>> {
    selection.query(if queue == Queue::Parked { PARKED } else { WITH_MESSAGES }).fetch_all(&operator.db).await
}

/// Returns for each event, given by id, aggregate and sequence, whether `subscription` will not handle it any more: it is a dead
/// letter, or its aggregate is past it. A service that acts before an event's commit uses it to find what to compensate.
pub async fn is_finished(
    db: &sqlx::PgPool,
    subscription: &crate::Subscription,
    events: &[(Uuid, crate::AggregateId, i64)],
) -> sqlx::Result<Vec<bool>> {
    sqlx::query_scalar(IS_FINISHED)
        .bind(&subscription.durable)
        .bind(&subscription.stream.source)
        .bind(column(events, |event| event.0))
        .bind(column(events, |event| &event.1.kind))
        .bind(column(events, |event| &event.1.key))
        .bind(column(events, |event| event.2))
        .fetch_all(db)
        .await
}

const IS_FINISHED: &str = "
    SELECT EXISTS (SELECT FROM dead_letters WHERE consumer = $1 AND event_id = event.id) OR coalesce((
        SELECT last_sequence >= event.sequence FROM inbox_sequences
        WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, event.type, event.key)
    ), false)
    FROM unnest($3::uuid[], $4::text[], $5::text[], $6::bigint[]) WITH ORDINALITY AS event (id, type, key, sequence, index)
    ORDER BY index";

/// In the order of sequences within each aggregate, because a dead letter must be resolved before those behind it.
macro_rules! dead_letters {
    ($more:literal, $table:literal) => {
        concat!(
            "
SELECT dead_letter_id, consumer, event_id, source, event_type, aggregate_type, aggregate_id, aggregate_sequence,
       stream, stream_sequence, subject, reason, attempts,
       to_json(dead_at) #>> '{}' AS dead_at",
            $more,
            "
FROM ",
            $table,
            " dead_letters
WHERE ($1::uuid[] IS NULL OR dead_letter_id = ANY ($1) OR event_id = ANY ($1))
  AND ($2::text IS NULL OR $2 IN (aggregate_id, aggregate_type || '/' || aggregate_id))
  AND ($3::text IS NULL OR event_type = $3)
  AND ($4::timestamptz IS NULL OR dead_at >= $4)
  AND ($5::timestamptz IS NULL OR dead_at < $5)
ORDER BY consumer, source, aggregate_type, aggregate_id, aggregate_sequence, dead_letters.dead_at, dead_letter_id"
        )
    };
}

const DEAD_LETTERS: &str = dead_letters!("", "dead_letters");

/// Messages may be large, and there may be many.
const WITH_MESSAGES: &str = dead_letters!(", headers, payload", "dead_letters");

const PARKED: &str = dead_letters!(
    ", headers, payload",
    "(SELECT event_id AS dead_letter_id, consumer, event_id, source, event_type, aggregate_type, aggregate_id,
             aggregate_sequence, NULL AS stream, stream_sequence, subject, concat_ws(': ', reason, last_error) AS reason,
             attempts, parked_at AS dead_at, headers, payload
      FROM parked_events)"
);
