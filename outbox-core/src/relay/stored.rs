//! An event as the outbox stores it.

use sqlx::postgres::PgRow;
use sqlx::types::Json;
use sqlx::{FromRow, Row};
use uuid::Uuid;

use crate::event::{AggregateSequence, EventContext};

/// An event as the outbox stores it. Nothing in it is checked yet: [`StoredEvent::to_message`] finds what
/// cannot be sent, so that one bad row fails alone and not the whole claim.
#[derive(Debug)]
#[non_exhaustive]
pub struct StoredEvent {
    /// The event id.
    pub id: Uuid,
    /// The kind of aggregate.
    pub aggregate_type: String,
    /// The aggregate, and the event's sequence in it.
    pub aggregate: AggregateSequence,
    /// The name of the fact.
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
    /// Are both events about the same aggregate?
    pub fn has_same_aggregate(&self, other: &Self) -> bool {
        self.aggregate.id == other.aggregate.id && self.aggregate_type == other.aggregate_type
    }
}

/// Reads the columns of `outbox_events`, with `payload` and `created_at` as text; the latter as `time`. By hand
/// and not derived, because headers of another shape must not fail the other rows.
impl FromRow<'_, PgRow> for StoredEvent {
    fn from_row(row: &PgRow) -> Result<Self, sqlx::Error> {
        Ok(Self {
            id: row.try_get("event_id")?,
            aggregate_type: row.try_get("aggregate_type")?,
            aggregate: AggregateSequence::from_row(row)?,
            event_type: row.try_get("event_type")?,
            version: row.try_get("event_version")?,
            payload: row.try_get("payload")?,
            context: row.try_get::<Json<_>, _>("headers").ok().map(|headers| headers.0),
            time: row.try_get("time")?,
        })
    }
}
