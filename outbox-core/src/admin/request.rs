//! Finds all events of a request, in the outboxes of both services.

use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;
use crate::derived::derived_id_range;

/// Adds the events of the same requests, in all outboxes.
pub async fn with_followers(operators: &[&Operator], mut ids: Vec<Uuid>) -> Result<Vec<Uuid>, OperatorError> {
    let mut requests: Vec<(Uuid, String)> = Vec::new();
    for operator in operators {
        let query = sqlx::query_as(REQUESTS).bind(&ids);
        requests.extend(query.fetch_all(&operator.db).await.map_err(|error| operator.name(error))?);
    }
    let (first, last): (Vec<Uuid>, Vec<Uuid>) = requests.iter().map(|(id, _)| derived_id_range(*id)).unzip();
    let correlation_ids: Vec<String> = requests.into_iter().map(|(_, correlation_id)| correlation_id).collect();
    for operator in operators {
        let query = sqlx::query_scalar(FOLLOWERS).bind(&first).bind(&last).bind(&correlation_ids);
        let found: Vec<Uuid> = query.fetch_all(&operator.db).await.map_err(|error| operator.name(error))?;
        ids.extend(found);
    }
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

const REQUESTS: &str = "
SELECT event_id, headers ->> 'correlationid'
FROM outbox_events
WHERE event_id = ANY ($1)
  AND headers ->> 'correlationid' IS NOT NULL";

/// Through the primary key, because the id of an event that follows from another begins with the same bytes.
const FOLLOWERS: &str = "
SELECT DISTINCT event.event_id
FROM unnest($1::uuid[], $2::uuid[], $3::text[]) AS request (first_id, last_id, correlation_id)
JOIN outbox_events event
  ON event.event_id BETWEEN request.first_id AND request.last_id
 AND event.headers ->> 'correlationid' = request.correlation_id";
