//! Looks up an event, an aggregate or a request in the databases of its services.

use outbox_core::internal::shared::derived_id_range;
use outbox_core::{column, with_states};
use serde::Serialize;
use sqlx::postgres::{PgArguments, PgRow};
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use super::action::{EventAction, actions_on};
use super::error::OperatorError;
use super::list::{EventRow, event_columns};
use super::names::{
    full_name, is_inbox_aggregate, is_known, is_outbox_aggregate, keys, keys_of_all, outbox_types,
};
use super::operator::Operator;
use super::timeouts::{ScheduledTimeout, timeouts_of};
use super::unhandled::explained_parked_events;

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
    /// The timeouts that the service has scheduled, and not yet taken.
    pub timeouts: Vec<ScheduledTimeout>,
    /// What operators have done, oldest first.
    pub actions: Vec<EventAction>,
}

impl ServiceHistory {
    /// Returns true if no row matches.
    pub fn is_empty(&self) -> bool {
        self.outbox.is_empty()
            && self.inbox.is_empty()
            && self.sequences.is_empty()
            && self.timeouts.is_empty()
            && self.actions.is_empty()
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
    /// What a parked event waits for, such as `an earlier event of its aggregate`.
    pub waits_for: Option<String>,
    /// `None` unless the event is parked, and only waits for this time.
    pub next_attempt_at: Option<String>,
    /// As in an [`InboxEvent`](super::InboxEvent).
    #[serde(skip)]
    pub can_retry: bool,
    #[serde(skip)]
    pub unhandled_type: Option<String>,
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

/// The events and the aggregates whose history is read.
#[derive(Debug)]
pub struct Subject {
    /// What the operator has typed, as the databases spell it.
    name: String,
    /// The events, which may come from any service's outbox.
    pub ids: Vec<Uuid>,
    /// The aggregates of those events, if they are wanted too.
    aggregates: Vec<String>,
    /// The spellings of `name`, if it is neither an event nor an aggregate.
    correlation_ids: Option<Vec<String>>,
}

impl Subject {
    /// Finds the events that `typed` names: an event id, an aggregate or a correlation id.
    pub async fn find(operators: &[&Operator], typed: &str) -> Result<Self, OperatorError> {
        let name = full_name(operators, typed).await?;
        let id = Uuid::try_parse(&name).ok();
        let mut correlation_ids = None;
        // All databases are asked first. Otherwise each service that does not own the aggregate
        // would scan its outbox for a correlation id.
        let found: Vec<(Uuid,)> = if is_known(operators, &name).await? {
            fetch_from_all(operators, || {
                sqlx::query_as(FIND_BY_ID).bind(id).bind(keys(&name))
            })
            .await?
        } else {
            let spellings = correlation_ids.insert(vec![name.clone()]);
            spellings.extend(id.map(|id| id.to_string()));
            let query = || sqlx::query_as(FIND_BY_CORRELATION_ID).bind(&*spellings);
            fetch_from_all(operators, query).await?
        };
        let subject = Self {
            name,
            ids: found.into_iter().map(|(id,)| id).chain(id).collect(),
            aggregates: Vec::new(),
            correlation_ids,
        };
        // A service may use an aggregate's key as the correlation id of its request.
        let is_request = |(_, id): &(Uuid, String)| *id == subject.name;
        if subject.correlation_ids.is_none()
            && subject.requests(operators).await?.iter().any(is_request)
        {
            return subject.with_correlated(operators).await;
        }
        Ok(subject)
    }

    async fn requests(
        &self,
        operators: &[&Operator],
    ) -> Result<Vec<(Uuid, String)>, OperatorError> {
        fetch_from_all(operators, || sqlx::query_as(REQUESTS).bind(&self.ids)).await
    }

    /// Adds the events that have followed from these, in all the outboxes, and their aggregates.
    /// For example, an `OrderCreated` brings in the `PaymentCaptured` and the `OrderPaid`.
    pub async fn with_correlated(mut self, operators: &[&Operator]) -> Result<Self, OperatorError> {
        let requests = self.requests(operators).await?;
        let (first, last): (Vec<Uuid>, Vec<Uuid>) =
            requests.iter().map(|(id, _)| derived_id_range(*id)).unzip();
        let correlation_ids = column(&requests, |(_, id)| id);
        let query = || {
            sqlx::query_as(CORRELATED)
                .bind(&first)
                .bind(&last)
                .bind(&correlation_ids)
                .bind(&self.ids)
        };
        let found: Vec<(Uuid, String)> = fetch_from_all(operators, query).await?;
        for (id, aggregate) in found {
            self.ids.push(id);
            self.aggregates.push(aggregate);
        }
        self.ids.sort_unstable();
        self.ids.dedup();
        self.aggregates.sort_unstable();
        self.aggregates.dedup();
        Ok(self)
    }

    /// The names of the aggregates to look for in an inbox.
    ///
    /// A consumer may give a new aggregate the id of the event that has caused it. A pending
    /// payment has no event of its own yet, so only that id connects its timeout to the order.
    fn names(&self) -> Vec<String> {
        let mut names = self.aggregates.clone();
        names.push(self.name.clone());
        names.extend(self.ids.iter().map(Uuid::to_string));
        names
    }
}

async fn fetch_from_all<'q, T>(
    operators: &[&Operator],
    query: impl Fn() -> QueryAs<'q, Postgres, T, PgArguments>,
) -> Result<Vec<T>, OperatorError>
where
    T: for<'r> FromRow<'r, PgRow> + Send + Unpin,
{
    let mut rows = Vec::new();
    for operator in operators {
        let found = query().fetch_all(&operator.db).await;
        rows.extend(found.map_err(|error| operator.context(error))?);
    }
    Ok(rows)
}

/// Returns what this service has stored about `subject`. A parked event or a dead letter is found
/// by its aggregate or its correlation id even without the producer's database.
pub async fn history(
    operator: &Operator,
    subject: &Subject,
) -> Result<ServiceHistory, OperatorError> {
    let db = &operator.db;
    let ids = &subject.ids;
    let names = subject.names();
    let all_keys = keys_of_all(&names);
    let inbox = sqlx::query_as(INBOX)
        .bind(ids)
        .bind(&names)
        .bind(&subject.correlation_ids)
        .bind(&all_keys);
    let sequences = sqlx::query_as(SEQUENCES).bind(keys(&subject.name));
    Ok(ServiceHistory {
        service: operator.service().await?,
        outbox: sqlx::query_as(OUTBOX).bind(ids).fetch_all(db).await?,
        inbox: inbox.fetch_all(db).await?,
        sequences: sequences.fetch_all(db).await?,
        timeouts: timeouts_of(operator, &names).await?,
        actions: actions_on(operator, ids, &names, &all_keys).await?,
    })
}

/// The inbox knows the ids of an aggregate's events too, for an operator without the producer's
/// database.
const FIND_BY_ID: &str = concat!(
    "SELECT event_id FROM outbox_events WHERE event_id = $1
     UNION SELECT event_id FROM outbox_events event WHERE ",
    is_outbox_aggregate!("event"),
    " UNION SELECT event_id FROM processed_events WHERE ",
    is_inbox_aggregate!("$2[1:1]", "$2", "aggregate_type")
);

/// Scans the whole outbox. The correlation id has no index on purpose, because every append would
/// pay for an index that only this rare query needs.
const FIND_BY_CORRELATION_ID: &str = "
SELECT event_id
FROM outbox_events
WHERE headers ->> 'correlationid' = ANY ($1)";

/// An event's state depends only on its own aggregate, so the rest of a backlog is not read.
const OUTBOX: &str = concat!(
    "
WITH backlog AS (
    SELECT * FROM outbox_deliveries
    WHERE published_at IS NULL AND (aggregate_type, aggregate_id) IN (
        SELECT aggregate_type, aggregate_id FROM outbox_events WHERE event_id = ANY ($1)
    )
), unpublished AS (",
    with_states!("backlog"),
    "
)
SELECT ",
    event_columns!(),
    ", coalesce(unpublished.state, 'published') AS state, outbox_payload_text(event.payload)::json AS payload, event.headers
FROM outbox_events event
JOIN outbox_deliveries delivery USING (event_id)
LEFT JOIN unpublished USING (event_id)
WHERE event.event_id = ANY ($1)
ORDER BY event.aggregate_type, event.aggregate_id, event.aggregate_sequence"
);

/// While an instance has a parked event in flight, `next_attempt_at` is the end of the lease.
const INBOX: &str = concat!(
    "
SELECT consumer, event_id, NULL AS event_type, aggregate_id, aggregate_sequence,
       'processed' AS state,
       to_json(processed_at) #>> '{}' AS at,
       CASE WHEN is_skipped THEN 'ignored' END AS reason, NULL::int AS attempts, NULL::uuid AS dead_letter_id,
       NULL AS waits_for, NULL AS next_attempt_at, false AS can_retry, NULL AS unhandled_type
FROM processed_events
WHERE event_id = ANY ($1)
UNION ALL
SELECT consumer, event_id, event_type, aggregate_id, aggregate_sequence,
       'parked',
       to_json(parked_at) #>> '{}',
       explanation, attempts, NULL,
       coalesce(obstacle, 'its next attempt'), CASE WHEN obstacle IS NULL THEN to_json(next_attempt_at) #>> '{}' END,
       can_retry AND obstacle IS NULL, CASE WHEN reason <> 'gap' THEN unhandled_type END
FROM ",
    explained_parked_events!(),
    " parked, LATERAL (
    SELECT CASE WHEN reason = 'gap' AND is_predecessor_missing THEN 'an earlier event of its aggregate, which has not arrived'
                WHEN reason = 'gap' THEN 'an earlier event of its aggregate'
                WHEN lease_id IS NOT NULL AND next_attempt_at > now() THEN 'the end of an attempt that has begun'
                WHEN unhandled_type IS NOT NULL THEN 'a release that has a handler for it' END AS obstacle
) wait
WHERE event_id = ANY ($1) OR ",
    is_inbox_aggregate!("$2", "$4"),
    " OR ($3::text[] IS NOT NULL AND headers ->> 'ce-correlationid' = ANY ($3))
UNION ALL
SELECT consumer, event_id, event_type, aggregate_id, aggregate_sequence,
       'dead letter',
       to_json(dead_at) #>> '{}',
       reason, attempts, dead_letter_id, NULL, NULL, true, NULL
FROM dead_letters
WHERE event_id = ANY ($1) OR dead_letter_id = ANY ($1) OR ",
    is_inbox_aggregate!("$2", "$4"),
    " OR ($3 IS NOT NULL AND headers ->> 'ce-correlationid' = ANY ($3))
ORDER BY at"
);

const SEQUENCES: &str = concat!(
    "
SELECT consumer, source, aggregate_type, aggregate_id, last_sequence
FROM inbox_sequences
WHERE last_sequence > 0 AND ",
    is_inbox_aggregate!("$1[1:1]", "$1", "aggregate_type"),
    "
ORDER BY consumer, source"
);

/// Returns the ids from which a handler may have derived the ids of a request's events. It is
/// usually the consumed event. But a payment derives them all from `OrderCreated`, even that of a
/// `PaymentDeclined` which `OrderCancelled` has caused, so the aggregate's first event counts too.
const REQUESTS: &str = "
SELECT DISTINCT seed.event_id, event.headers ->> 'correlationid'
FROM outbox_events event
JOIN outbox_events seed
  ON (seed.aggregate_type, seed.aggregate_id) = (event.aggregate_type, event.aggregate_id)
 AND seed.aggregate_sequence = ANY (ARRAY[1, event.aggregate_sequence])
WHERE event.event_id = ANY ($1)
  AND event.headers ->> 'correlationid' IS NOT NULL";

/// The correlation id has no index, but this query needs none. An event that a handler appends gets
/// an id with the same timestamp bytes as the id of its cause, so the whole chain lies in one small
/// range of the primary key.
///
/// The last part finds an aggregate that is named after one of the events $4, whichever request has
/// changed it since. A webhook, for example, has a correlation id of its own.
const CORRELATED: &str = concat!(
    "
SELECT event_id, aggregate_type || '/' || aggregate_id FROM outbox_events WHERE event_id = ANY ($4::uuid[])
UNION
SELECT event_id, aggregate_type || '/' || aggregate_id
FROM unnest($1::uuid[], $2::uuid[], $3::text[]) AS request (first_id, last_id, correlation_id)
JOIN outbox_events ON event_id BETWEEN first_id AND last_id AND headers ->> 'correlationid' = correlation_id
UNION
SELECT event_id, aggregate_type || '/' || aggregate_id
FROM outbox_events
WHERE aggregate_id = ANY ($4::text[]) AND aggregate_type = ANY (",
    outbox_types!(),
    ")"
);
