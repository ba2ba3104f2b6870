//! Reads dead letters and parked events.

use outbox_core::column;
use outbox_core::internal::shared::TIMEOUTS;
use outbox_core::nats::WireMessage;
use serde::Serialize;
use sqlx::FromRow;
use sqlx::postgres::PgRow;
use uuid::Uuid;

use super::error::OperatorError;
use super::names::is_inbox_aggregate;
use super::operator::Operator;
use super::selection::Selection;
use super::unhandled::explained_parked_events;

/// Where a subscription keeps an event that it has not applied.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "kebab-case")]
pub enum InboxTable {
    /// `dead_letters`.
    DeadLetters,
    /// `parked_events`.
    Parked,
}

/// A row of either [`InboxTable`], without its message. The fields that identify the event are
/// optional, because a dead letter may be a message that could not be read as an event.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct InboxEvent {
    /// The `dead_letter_id`, or the `event_id` of a parked event.
    #[serde(skip)]
    pub id: Uuid,
    /// `dead_at` or `parked_at`.
    pub since: String,
    pub dead_letter_id: Option<Uuid>,
    /// The name of the subscription.
    pub consumer: String,
    pub event_id: Option<Uuid>,
    pub source: Option<String>,
    pub event_type: Option<String>,
    pub aggregate_type: Option<String>,
    /// The type that the publisher gave the aggregate. For a timeout, and in an unordered
    /// subscription, `aggregate_type` is `unordered:<event id>` instead.
    #[serde(skip)]
    pub published_aggregate_type: Option<String>,
    pub aggregate_id: Option<String>,
    pub aggregate_sequence: Option<i64>,
    pub stream: Option<String>,
    pub stream_sequence: Option<i64>,
    pub subject: String,
    /// Why the event is not applied. For a parked event, this is `gap`, `ready`, `retry` or a
    /// sentence about a missing handler, followed by the last error if there is one.
    pub reason: String,
    /// Set if a parked event waits for a handler of this type, so that no retry can help it.
    #[serde(skip)]
    pub unhandled_type: Option<String>,
    /// False for a parked event that a retry would bring no closer to its effect.
    #[serde(skip)]
    pub can_retry: bool,
    pub attempts: i32,
    /// `None` for a dead letter, and for an event that waits for an earlier one.
    pub next_attempt_at: Option<String>,
}

impl InboxEvent {
    /// Returns true if this is a timeout of one of these types.
    pub fn is_timeout_of(&self, types: &[String]) -> bool {
        self.consumer == TIMEOUTS && self.event_type.iter().any(|own| types.contains(own))
    }
}

/// An [`InboxEvent`] with its message.
#[derive(Debug, FromRow)]
#[allow(missing_docs)]
pub struct InboxMessage {
    #[sqlx(flatten)]
    pub event: InboxEvent,
    #[sqlx(flatten)]
    pub message: WireMessage,
}

/// An event must match every field that is set.
#[derive(Debug, Clone, Default)]
pub struct InboxFilter {
    /// Here an id may be an `event_id` or a `dead_letter_id`, and the times are compared with
    /// [`InboxEvent::since`].
    pub selection: Selection,
    /// The name of a subscription.
    pub subscription: Option<String>,
    /// A case-insensitive part of [`InboxEvent::reason`].
    pub error: Option<String>,
    /// The maximum number of events.
    pub limit: Option<i64>,
    /// The number of matching events that a list leaves out at its beginning.
    pub offset: u32,
}

/// How many events match a filter, whatever its limit.
#[derive(Debug, Clone, Copy, FromRow)]
#[allow(missing_docs)]
pub struct InboxCount {
    pub events: i64,
    /// Those that a retry can help.
    pub retryable: i64,
}

/// Lists the matching events by subscription, aggregate and sequence: the order in which they must
/// be resolved.
pub async fn inbox_events(
    operator: &Operator,
    inbox_table: InboxTable,
    filter: &InboxFilter,
) -> Result<Vec<InboxEvent>, OperatorError> {
    let sql = format!("SELECT {COLUMNS} {} {PAGE}", matching(inbox_table));
    fetch(operator, filter, sql).await
}

/// Counts the matching events.
pub async fn count_inbox_events(
    operator: &Operator,
    inbox_table: InboxTable,
    filter: &InboxFilter,
) -> Result<InboxCount, OperatorError> {
    let matching = matching(inbox_table);
    let sql = format!(
        "SELECT count(*) AS events, count(*) FILTER (WHERE can_retry) AS retryable {matching}"
    );
    let row = fetch(operator, filter, sql).await?.pop();
    Ok(row.ok_or(sqlx::Error::RowNotFound)?)
}

/// Like [`inbox_events`], but also reads the messages, which may be large.
pub async fn inbox_messages(
    operator: &Operator,
    inbox_table: InboxTable,
    filter: &InboxFilter,
) -> Result<Vec<InboxMessage>, OperatorError> {
    let matching = matching(inbox_table);
    let sql = format!("SELECT {COLUMNS}, headers, payload {matching} {PAGE}");
    fetch(operator, filter, sql).await
}

async fn fetch<T>(
    operator: &Operator,
    filter: &InboxFilter,
    sql: String,
) -> Result<Vec<T>, OperatorError>
where
    T: for<'r> FromRow<'r, PgRow> + Send + Unpin,
{
    // A mistyped name would otherwise give an empty list, and the operator would conclude that there
    // are no dead letters.
    if let Some(name) = filter
        .subscription
        .as_ref()
        .filter(|name| *name != TIMEOUTS)
    {
        ensure_subscription(operator, name).await?;
    }
    Ok(filter
        .selection
        .query(sqlx::AssertSqlSafe(sql))
        .bind(&filter.subscription)
        .bind(&filter.error)
        .bind(filter.limit)
        .bind(i64::from(filter.offset))
        .fetch_all(&operator.db)
        .await?)
}

/// The `FROM` and `WHERE` clauses for the filter that `fetch` binds.
fn matching(inbox_table: InboxTable) -> String {
    let rows = match inbox_table {
        InboxTable::DeadLetters => DEAD_LETTERS,
        InboxTable::Parked => PARKED,
    };
    let is_aggregate = is_inbox_aggregate!("$2[1:1]", "$2");
    format!(
        "FROM ({rows}) queue
         WHERE ($1::uuid[] IS NULL OR id = ANY ($1) OR event_id = ANY ($1))
           AND ($2::text[] IS NULL OR {is_aggregate})
           AND ($3::text IS NULL OR event_type = $3)
           AND ($4::timestamptz IS NULL OR at >= $4)
           AND ($5::timestamptz IS NULL OR at < $5)
           AND ($6::text IS NULL OR consumer = $6)
           AND ($7::text IS NULL OR strpos(lower(error), lower($7)) > 0)"
    )
}

const PAGE: &str = "
ORDER BY consumer, source, aggregate_type, aggregate_id, aggregate_sequence, at, id
LIMIT $8 OFFSET $9";

/// Returns the names of the service's subscriptions.
pub async fn subscriptions(operator: &Operator) -> sqlx::Result<Vec<String>> {
    sqlx::query_scalar(SUBSCRIPTIONS)
        .fetch_all(&operator.db)
        .await
}

pub(super) async fn ensure_subscription(
    operator: &Operator,
    name: &str,
) -> Result<(), OperatorError> {
    let known = subscriptions(operator).await?;
    if known.iter().any(|known| known == name) {
        return Ok(());
    }
    Err(OperatorError::NoSubscription {
        name: name.to_owned(),
        known,
    })
}

/// Also reads the names from the two tables of events, because a subscription that was removed from
/// the code may have left dead letters or parked events behind.
const SUBSCRIPTIONS: &str = "
SELECT consumer FROM inbox_subscriptions
UNION SELECT consumer FROM dead_letters
UNION SELECT consumer FROM parked_events
ORDER BY consumer";

/// The parked events that wait behind any of `events`, and will follow them.
pub(super) async fn waiting_behind(
    operator: &Operator,
    events: &[InboxEvent],
) -> sqlx::Result<Vec<InboxEvent>> {
    let sql = format!(
        "SELECT {COLUMNS} FROM ({PARKED}) queue
         WHERE queue.reason = 'gap' AND id <> ALL ($1) AND EXISTS (
             SELECT FROM unnest($2::text[], $3::text[], $4::text[], $5::text[], $6::bigint[])
                 AS earlier (consumer, source, type, key, sequence)
             WHERE (earlier.consumer, earlier.source, type, key) = (queue.consumer, queue.source, aggregate_type, aggregate_id)
               AND sequence < aggregate_sequence
         )
         ORDER BY consumer, source, aggregate_type, aggregate_id, aggregate_sequence"
    );
    sqlx::query_as(sqlx::AssertSqlSafe(sql))
        .bind(column(events, |event| event.id))
        .bind(column(events, |event| &event.consumer))
        .bind(column(events, |event| &event.source))
        .bind(column(events, |event| &event.aggregate_type))
        .bind(column(events, |event| &event.aggregate_id))
        .bind(column(events, |event| event.aggregate_sequence))
        .fetch_all(&operator.db)
        .await
}

/// The columns of an [`InboxEvent`].
const COLUMNS: &str = "
id, dead_letter_id, consumer, event_id, source, event_type, aggregate_type, aggregate_id, aggregate_sequence, stream,
stream_sequence, subject, error AS reason, unhandled_type, can_retry, attempts, to_json(at) #>> '{}' AS since,
to_json(next_attempt_at) #>> '{}' AS next_attempt_at,
coalesce(CASE WHEN aggregate_type LIKE 'unordered:%' THEN headers ->> 'ce-aggregatetype' END, aggregate_type) AS published_aggregate_type";

const DEAD_LETTERS: &str = "
SELECT *, dead_letter_id AS id, dead_at AS at, reason AS error, NULL::timestamptz AS next_attempt_at,
       NULL AS unhandled_type, true AS can_retry
FROM dead_letters";

const PARKED: &str = concat!(
    "
SELECT *, event_id AS id, parked_at AS at, explanation AS error, NULL::uuid AS dead_letter_id, NULL AS stream
FROM ",
    explained_parked_events!(),
    " parked"
);
