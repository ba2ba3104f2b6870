//! Looks up an event, an aggregate or a request in one database.

use serde::Serialize;
use sqlx::FromRow;
use uuid::Uuid;

use super::error::OperatorError;
use super::inbox::aggregate_names;
use super::list::{EventRow, event_columns};
use super::operator::Operator;
use crate::outbox::derived::derived_id_range;
use crate::outbox::states::with_states;

/// The matching rows of one service.
#[derive(Debug, Clone, Serialize)]
pub struct ServiceHistory {
    /// The service.
    pub service: String,
    /// The events that the service has appended.
    pub outbox: Vec<EventRow>,
    /// The events that the service has received.
    pub inbox: Vec<InboxState>,
    /// The last sequence that took effect, for each aggregate of other services.
    pub sequences: Vec<SequenceRow>,
}

impl ServiceHistory {
    /// Returns true if no row matches.
    pub fn is_empty(&self) -> bool {
        self.outbox.is_empty() && self.inbox.is_empty() && self.sequences.is_empty()
    }
}

/// The state of an event in one subscription.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct InboxState {
    pub consumer: String,
    pub event_id: Option<Uuid>,
    pub event_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_sequence: Option<i64>,
    /// `processed`, `parked` or `dead letter`.
    pub state: String,
    /// When the event entered this state.
    pub at: String,
    /// Why the event is parked or a dead letter, or why it was processed without an effect.
    pub reason: Option<String>,
    pub attempts: Option<i32>,
    pub dead_letter_id: Option<Uuid>,
}

/// The last sequence of another service's aggregate that took effect.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct SequenceRow {
    pub consumer: String,
    pub source: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub last_sequence: i64,
}

/// The ids of the events in this outbox that `subject` names: an event_id, an aggregate id or a
/// correlation id.
pub async fn find(operator: &Operator, subject: &str) -> Result<Vec<Uuid>, OperatorError> {
    let found: Vec<Uuid> = sqlx::query_scalar(FIND_BY_ID)
        .bind(Uuid::parse_str(subject).ok())
        .bind(subject)
        .fetch_all(&operator.db)
        .await?;
    if !found.is_empty() {
        return Ok(found);
    }
    Ok(sqlx::query_scalar(FIND_BY_CORRELATION_ID)
        .bind(subject)
        .fetch_all(&operator.db)
        .await?)
}

/// Returns what this service has stored about the events `ids`, which may come from any service's
/// outbox. The inbox is also searched for `subject`, so a parked event or a dead letter is found by
/// its aggregate or its correlation id even without the producer's database.
pub async fn history(
    operator: &Operator,
    subject: &str,
    ids: &[Uuid],
) -> Result<ServiceHistory, OperatorError> {
    let service = operator.service().await?;
    let ids: Vec<Uuid> = ids
        .iter()
        .copied()
        .chain(Uuid::parse_str(subject).ok())
        .collect();
    let inbox = sqlx::query_as(INBOX).bind(&ids).bind(subject);
    let sequences = sqlx::query_as(SEQUENCES).bind(subject);
    Ok(ServiceHistory {
        outbox: sqlx::query_as(OUTBOX)
            .bind(&ids)
            .fetch_all(&operator.db)
            .await?,
        inbox: inbox.fetch_all(&operator.db).await?,
        sequences: sequences.fetch_all(&operator.db).await?,
        service,
    })
}

const FIND_BY_ID: &str = "
SELECT event_id
FROM outbox_events
WHERE event_id = $1 OR $2 IN (aggregate_id, aggregate_type || '/' || aggregate_id)";

/// Scans the whole outbox. The correlation id has no index on purpose, because every append would
/// pay for an index that only this rare query needs.
const FIND_BY_CORRELATION_ID: &str = "
SELECT event_id
FROM outbox_events
WHERE headers ->> 'correlationid' = $1";

const OUTBOX: &str = concat!(
    "
WITH unpublished AS (",
    with_states!("outbox_deliveries WHERE published_at IS NULL"),
    "
)
SELECT ",
    event_columns!(),
    ", coalesce(unpublished.state, 'published') AS state, outbox_payload_text(event.payload)::jsonb AS payload, event.headers
FROM outbox_events event
JOIN outbox_deliveries delivery USING (event_id)
LEFT JOIN unpublished USING (event_id)
WHERE event.event_id = ANY ($1)
ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence"
);

const INBOX: &str = concat!(
    "
SELECT consumer, event_id, NULL AS event_type, aggregate_id, aggregate_sequence,
       'processed' AS state,
       to_json(processed_at) #>> '{}' AS at,
       CASE WHEN is_skipped THEN 'no handler' END AS reason, NULL::int AS attempts, NULL::uuid AS dead_letter_id
FROM processed_events
WHERE event_id = ANY ($1)
UNION ALL
SELECT consumer, event_id, event_type, aggregate_id, aggregate_sequence,
       'parked',
       to_json(parked_at) #>> '{}',
       concat_ws(': ', reason, last_error), attempts, NULL
FROM parked_events
WHERE event_id = ANY ($1)
   OR $2 IN (headers ->> 'ce-correlationid', ",
    aggregate_names!(),
    ")
UNION ALL
SELECT consumer, event_id, event_type, aggregate_id, aggregate_sequence,
       'dead letter',
       to_json(dead_at) #>> '{}',
       reason, attempts, dead_letter_id
FROM dead_letters
WHERE event_id = ANY ($1) OR dead_letter_id = ANY ($1)
   OR $2 IN (headers ->> 'ce-correlationid', ",
    aggregate_names!(),
    ")
ORDER BY at"
);

const SEQUENCES: &str = "
SELECT consumer, source, aggregate_type, aggregate_id, last_sequence
FROM inbox_sequences
WHERE (aggregate_id = $1 OR (aggregate_type, aggregate_id) = (split_part($1, '/', 1), substr($1, strpos($1, '/') + 1)))
  AND last_sequence > 0
ORDER BY consumer, source";

/// Adds to `ids` the related events of the same requests, from all these outboxes. For example, an
/// `OrderCreated` brings in the `PaymentCaptured` and the `OrderPaid` that followed from it.
pub async fn with_correlated(
    operators: &[&Operator],
    mut ids: Vec<Uuid>,
) -> Result<Vec<Uuid>, OperatorError> {
    let mut requests: Vec<(Uuid, String)> = Vec::new();
    for operator in operators {
        let query = sqlx::query_as(REQUESTS).bind(&ids);
        requests.extend(
            query
                .fetch_all(&operator.db)
                .await
                .map_err(|error| operator.context(error))?,
        );
    }
    let (first, last): (Vec<Uuid>, Vec<Uuid>) =
        requests.iter().map(|(id, _)| derived_id_range(*id)).unzip();
    let correlation_ids: Vec<String> = requests
        .into_iter()
        .map(|(_, correlation_id)| correlation_id)
        .collect();
    for operator in operators {
        let found: Vec<Uuid> = sqlx::query_scalar(CORRELATED)
            .bind(&first)
            .bind(&last)
            .bind(&correlation_ids)
            .fetch_all(&operator.db)
            .await
            .map_err(|error| operator.context(error))?;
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

/// The correlation id has no index, but this query needs none. An event that a handler appends gets
/// an id with the same timestamp bytes as the id of its cause, so the whole chain lies in one small
/// range of the primary key.
const CORRELATED: &str = "
SELECT DISTINCT event.event_id
FROM unnest($1::uuid[], $2::uuid[], $3::text[]) AS request (first_id, last_id, correlation_id)
JOIN outbox_events event
  ON event.event_id BETWEEN request.first_id AND request.last_id
 AND event.headers ->> 'correlationid' = request.correlation_id";
