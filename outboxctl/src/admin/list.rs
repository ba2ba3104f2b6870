//! Lists the events of an outbox that match a filter.

use outbox_core::with_states;
use serde::Serialize;
use serde_json::value::RawValue;
use sqlx::FromRow;
use sqlx::types::Json;
use uuid::Uuid;

use super::error::OperatorError;
use super::names::is_outbox_aggregate;
use super::operator::Operator;
use super::selection::{Selection, selected};

/// The state of an event in its outbox.
#[derive(
    Debug, Clone, Copy, PartialEq, Eq, strum::Display, strum::EnumString, strum::VariantNames,
)]
#[strum(serialize_all = "snake_case")]
pub enum State {
    /// A relay may claim the event now.
    Ready,
    /// The event waits for its next attempt, or behind an earlier event of its aggregate that does.
    Scheduled,
    /// A relay has claimed the event, and the lease has not expired.
    Leased,
    /// An earlier event of its aggregate is failed.
    Blocked,
    /// The relay has given up on the event, and only an operator can requeue it.
    Failed,
    /// The broker has acknowledged the event, and a relay has marked it.
    Published,
}

/// Which events to list. An event must match every field that is set.
#[derive(Debug, Clone, Default)]
pub struct Filter {
    /// Events in this state.
    pub state: Option<State>,
    /// Events of this selection.
    pub selection: Selection,
    /// Events whose last error contains this text; case does not matter.
    pub error: Option<String>,
    /// The maximum number of events.
    pub limit: i64,
}

/// An event and its delivery. The times are ISO 8601 text, as PostgreSQL formats them for JSON.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct EventRow {
    pub event_id: Uuid,
    pub event_type: String,
    pub event_version: i32,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_sequence: i64,
    pub state: String,
    pub created_at: String,
    pub published_at: Option<String>,
    /// The position of the event's message in the stream; `None` until the event is published.
    pub stream_sequence: Option<i64>,
    pub failed_at: Option<String>,
    /// The number of attempts to publish the event. The column `attempts` counts only failures, so
    /// this is one more for a published event.
    pub attempts: i32,
    pub next_attempt_at: String,
    pub locked_by: Option<String>,
    pub lock_until: Option<String>,
    pub last_error: Option<String>,
    pub correlation_id: Option<String>,
    /// Only `history` reads the payload. It stays raw JSON, because parsing would round numbers and
    /// reorder keys.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[sqlx(default)]
    pub payload: Option<Json<Box<RawValue>>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    #[sqlx(default)]
    pub headers: Option<Json<Box<RawValue>>>,
}

/// Lists events, newest first.
pub async fn list(operator: &Operator, filter: &Filter) -> Result<Vec<EventRow>, OperatorError> {
    let state = filter.state.map(|state| state.to_string());
    Ok(filter
        .selection
        .query(LIST)
        .bind(state)
        .bind(&filter.error)
        .bind(filter.limit)
        .fetch_all(&operator.db)
        .await?)
}

/// The columns of an [`EventRow`] except state and payload.
macro_rules! event_columns {
    () => {
        "
       event.event_id, event.event_type, event.event_version,
       event.aggregate_type, event.aggregate_id, event.aggregate_sequence,
       to_json(event.created_at) #>> '{}' AS created_at,
       to_json(delivery.published_at) #>> '{}' AS published_at,
       delivery.stream_sequence,
       to_json(delivery.failed_at) #>> '{}' AS failed_at,
       delivery.attempts + (delivery.published_at IS NOT NULL)::int AS attempts,
       to_json(delivery.next_attempt_at) #>> '{}' AS next_attempt_at,
       delivery.locked_by,
       to_json(delivery.lock_until) #>> '{}' AS lock_until,
       delivery.last_error,
       event.headers ->> 'correlationid' AS correlation_id"
    };
}
pub(crate) use event_columns;

/// Takes the newest unpublished and the newest published events separately, and merges them. Nearly
/// all events are published, and the index on `published_at` yields the newest of those, while a
/// single `ORDER BY` would have to sort the whole outbox.
const LIST: &str = concat!(
    "WITH backlog AS (SELECT * FROM outbox_deliveries delivery WHERE published_at IS NULL AND ($2::text[] IS NULL OR ",
    is_outbox_aggregate!("delivery"),
    ")), unpublished AS (",
    with_states!("backlog"),
    ") (SELECT delivery.state, event.created_at AS appended_at, ",
    event_columns!(),
    selected!("unpublished", "($6::text IS NULL OR delivery.state = $6)"),
    "AND ($7::text IS NULL OR strpos(lower(delivery.last_error), lower($7)) > 0)
    ORDER BY delivery.created_at DESC LIMIT $8)
    UNION ALL
    (SELECT 'published', event.created_at, ",
    event_columns!(),
    selected!("delivery.published_at IS NOT NULL AND ($6 IS NULL OR $6 = 'published')"),
    "AND ($7 IS NULL OR strpos(lower(delivery.last_error), lower($7)) > 0)
    ORDER BY delivery.published_at DESC LIMIT $8)
    ORDER BY appended_at DESC, aggregate_sequence DESC
    LIMIT $8"
);
