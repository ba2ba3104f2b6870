//! An event as the outbox stores it.

use sqlx::postgres::PgRow;
use sqlx::types::Json;
use sqlx::{FromRow, Row};
use uuid::Uuid;

use crate::event::{AggregateId, Envelope, EventContext, StreamSpec, WireMessage};
use crate::nats::wire::{WireError, malformed};

/// An unvalidated outbox row. [`StoredEvent::to_message`] validates it, so that a bad row does not
/// fail its whole claim.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoredEvent {
    /// The event id.
    pub id: Uuid,
    /// The aggregate that changed.
    pub aggregate: AggregateId,
    /// The position among the aggregate's events.
    pub sequence: i64,
    /// The event type.
    pub event_type: String,
    /// The version of the payload's shape.
    pub version: i32,
    /// The payload, JSON.
    pub payload: String,
    /// `None` if the row holds something else.
    pub context: Option<EventContext>,
    /// `None` for a time without a date, such as infinity.
    pub time: Option<String>,
}

impl StoredEvent {
    /// The message that the relay publishes for this event.
    pub fn to_message(&self, stream: &StreamSpec) -> Result<WireMessage, WireError> {
        let mut context = self
            .context
            .clone()
            .ok_or_else(|| malformed("headers", "not an object of strings"))?;
        if context.correlation_id.is_empty() {
            // As a reader does.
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

/// Reads the columns of `outbox_events`, with `payload` and `created_at` as text; the latter as
/// `time`. By hand and not derived, because headers of another shape must not fail the other rows.
impl FromRow<'_, PgRow> for StoredEvent {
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
