//! Lists parked events: those that their consumer stored because they must wait.

use serde::Serialize;
use sqlx::FromRow;
use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;

/// An event that waits in an inbox.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct ParkedEvent {
    pub consumer: String,
    pub event_id: Uuid,
    pub event_type: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub aggregate_sequence: i64,
    /// `gap` or `retry`.
    pub reason: String,
    pub attempts: i32,
    pub parked_at: String,
    pub next_attempt_at: String,
    pub last_error: Option<String>,
}

/// The `limit` events that have been parked for longest.
pub async fn parked(operator: &Operator, limit: i64) -> Result<Vec<ParkedEvent>, OperatorError> {
    Ok(sqlx::query_as(PARKED).bind(limit).fetch_all(&operator.db).await?)
}

const PARKED: &str = "
SELECT consumer, event_id, event_type, aggregate_type, aggregate_id, aggregate_sequence, reason, attempts,
       to_json(parked_at) #>> '{}' AS parked_at,
       to_json(next_attempt_at) #>> '{}' AS next_attempt_at,
       last_error
FROM parked_events
ORDER BY parked_events.parked_at, event_id
LIMIT $1";
