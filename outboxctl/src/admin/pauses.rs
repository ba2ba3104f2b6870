//! Finds the handlers that make no calls for a while, because their dependency has asked for that.

use serde::Serialize;
use sqlx::FromRow;

use super::operator::Operator;

/// A pause that an instance has begun, for example after a 429 with `Retry-After`. It also holds for
/// the other handlers that call the same system.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Pause {
    pub consumer: String,
    pub event_type: String,
    pub until: String,
}

/// Returns the pauses that have not ended.
pub async fn pauses(operator: &Operator) -> sqlx::Result<Vec<Pause>> {
    let query = "
        SELECT consumer, event_type, to_json(date_trunc('second', max(paused_until))) #>> '{}' AS until
        FROM parked_events WHERE paused_until > now() GROUP BY 1, 2 ORDER BY 1, 2";
    sqlx::query_as(query).fetch_all(&operator.db).await
}
