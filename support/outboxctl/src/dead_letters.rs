//! Reads dead letters: the events that a consumer gave up on.

use std::collections::BTreeMap;

use outbox_core::{Envelope, WireError, WireMessage};
use serde::Serialize;
use sqlx::FromRow;
use uuid::Uuid;

use crate::error::OperatorError;
use crate::operator::Operator;
use crate::selection::Selection;

/// A dead letter without its contents. The identity is missing if the message had none that can be read.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct DeadLetter {
    pub dead_letter_id: Uuid,
    pub consumer: String,
    pub event_id: Option<Uuid>,
    pub source: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_id: Option<Uuid>,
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
    message: WireMessage,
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

impl Operator {
    /// The selected dead letters. An id may be the dead letter's or its event's.
    pub async fn dead_letters(&self, selection: &Selection) -> Result<Vec<DeadLetter>, OperatorError> {
        Ok(selection.query(DEAD_LETTERS).fetch_all(&self.db).await?)
    }

    /// The selected dead letters with their messages.
    pub async fn open_dead_letters(
        &self,
        selection: &Selection,
    ) -> Result<Vec<(DeadLetter, DeadLetterContents)>, OperatorError> {
        Ok(self.read_dead_letters(selection).await?.into_iter().map(StoredDeadLetter::open).collect())
    }

    pub(crate) async fn read_dead_letters(&self, selection: &Selection) -> Result<Vec<StoredDeadLetter>, sqlx::Error> {
        selection.query(WITH_MESSAGES).fetch_all(&self.db).await
    }
}

/// In the order of sequences within each aggregate, because a dead letter must be settled before those behind it.
macro_rules! dead_letters {
    ($more:literal) => {
        concat!(
            "
SELECT dead_letter_id, consumer, event_id, source, event_type, aggregate_id, aggregate_sequence,
       stream, stream_sequence, subject, reason, attempts,
       to_json(dead_at) #>> '{}' AS dead_at",
            $more,
            "
FROM dead_letters
WHERE ($1::uuid[] IS NULL OR dead_letter_id = ANY ($1) OR event_id = ANY ($1))
  AND ($2::uuid IS NULL OR aggregate_id = $2)
  AND ($3::text IS NULL OR event_type = $3)
  AND ($4::timestamptz IS NULL OR dead_at >= $4)
  AND ($5::timestamptz IS NULL OR dead_at < $5)
ORDER BY consumer, source, aggregate_id, aggregate_sequence, dead_letters.dead_at, dead_letter_id"
        )
    };
}

const DEAD_LETTERS: &str = dead_letters!("");

/// Messages may be large, and there may be many.
const WITH_MESSAGES: &str = dead_letters!(", headers, payload");
