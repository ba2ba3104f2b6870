//! An event as the table `outbox_events` stores it, and the conversion of that row into a message.

use sqlx::postgres::PgRow;
use sqlx::types::Json;
use sqlx::{FromRow, Row};
use uuid::Uuid;

use crate::event::{AggregateId, Envelope, EventContext, StreamSpec, WireMessage};
use crate::nats::wire::{WireError, malformed};

/// A row of `outbox_events` that has not been validated yet.
///
/// A row may hold values that cannot be published, such as a negative version. If reading such a
/// row were an error, one bad row would fail its whole claim. So the validation is left to
/// [`OutboxRow::to_message`], where a bad row fails only its own event.
#[derive(Debug)]
#[non_exhaustive]
pub struct OutboxRow {
    /// The event id.
    pub id: Uuid,
    /// The aggregate that changed.
    pub aggregate: AggregateId,
    /// The event's position among the events of its aggregate, counted from 1.
    pub sequence: i64,
    /// The event type.
    pub event_type: String,
    /// The version of the payload's shape.
    pub version: i32,
    /// The payload, as JSON text; empty if the claim has left it out because it is too large.
    pub payload: String,
    /// The context from the column `headers`; `None` if that column is not an object of strings.
    pub context: Option<EventContext>,
    /// When the event was appended, in RFC 3339 form; `None` if `created_at` has no date, as with
    /// `infinity`.
    pub time: Option<String>,
}

impl OutboxRow {
    pub(crate) fn is_too_large(&self) -> bool {
        self.payload.is_empty()
    }

    /// Builds the message that the relay publishes for this event. Fails if the row holds a value
    /// that cannot be sent, and then a retry does not help.
    pub fn to_message(&self, stream: &StreamSpec) -> Result<WireMessage, WireError> {
        if self.is_too_large() {
            return Err(WireError::TooLarge);
        }
        let mut context = self
            .context
            .clone()
            .ok_or_else(|| malformed("headers", "not an object of strings"))?;
        if context.correlation_id.is_empty() {
            // Fall back to the event id, as `Envelope::read` does for a message without a
            // correlation id.
            context.correlation_id = self.id.to_string();
        }
        let envelope = Envelope {
            id: self.id,
            source: stream.source.clone(),
            event_type: self.event_type.clone(),
            version: u32::try_from(self.version)
                .map_err(|_| malformed("event_version", "negative"))?,

            aggregate: self.aggregate.clone(),
            sequence: self.sequence,
            time: self
                .time
                .clone()
                .ok_or_else(|| malformed("created_at", "not a date"))?,
            context,
            attributes: Default::default(),
            payload: self.payload.clone().into(),
        };
        envelope.to_message(&stream.subject_prefix)
    }
}

/// Reads the columns of `outbox_events`. The query must select `payload` as text, and `created_at`
/// as text under the name `time`.
///
/// This is written by hand because a derived implementation would return an error for `headers` of
/// an unexpected shape, and that error would fail the other rows of the query too.
impl FromRow<'_, PgRow> for OutboxRow {
    fn from_row(row: &PgRow) -> sqlx::Result<Self> {
        Ok(Self {
            id: row.try_get("event_id")?,

            aggregate: AggregateId::from_row(row)?,
            sequence: row.try_get("aggregate_sequence")?,
            event_type: row.try_get("event_type")?,
            version: row.try_get("event_version")?,
            payload: row.try_get("payload")?,
            context: row
                .try_get::<Json<_>, _>("headers")
                .ok()
                .map(|headers| headers.0),
            time: row.try_get("time")?,
        })
    }
}
