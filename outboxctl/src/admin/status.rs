//! Outbox and inbox statistics.

use std::collections::BTreeMap;

use outbox_core::db::read_source;
use outbox_core::internal::shared::{OldTransaction, oldest_transaction};
use outbox_core::with_states;
use serde::Serialize;
use sqlx::FromRow;
use uuid::Uuid;

use super::error::OperatorError;
use super::hooks;
use super::incidents::{INCIDENTS, Incident};
use super::operator::Operator;
use super::pauses::{Pause, pauses};
use super::unhandled::{Unhandled, explained_parked_events, unhandled};

/// How many blocked aggregates, gaps and types without a handler a [`Status`] lists.
pub const MAX_LISTED: usize = 20;

/// The reason in a [`ParkedCount`] for the events that [`Status::unhandled`] explains.
pub const NO_HANDLER: &str = "no handler";

const OLD_TRANSACTION_SECONDS: f64 = 60.0;

/// PostgreSQL hides the age of another role's transaction unless we have `pg_read_all_stats`. Such
/// a transaction counts as old once more than this many others have written since.
const OLD_TRANSACTION_DISTANCE: i32 = 100;

/// The state of one service's outbox and inbox.
#[derive(Debug, Clone, Serialize)]
pub struct Status {
    /// The service whose outbox and inbox these are.
    pub service: String,
    /// The stream that the service publishes to; `None` if the service only consumes.
    pub stream: Option<String>,
    /// The durable consumer's name and the stream's name, for each subscription.
    pub subscriptions: Vec<(String, String)>,
    /// Unpublished events by state.
    pub states: BTreeMap<String, i64>,
    /// Age of the oldest unpublished event.
    pub oldest_unpublished_seconds: Option<f64>,
    /// Age of the oldest unpublished event that is neither failed nor blocked, and that the relay
    /// should therefore publish without an operator's help.
    pub oldest_waiting_seconds: Option<f64>,
    /// Events that the broker did not take and the relay retries.
    pub retrying: i64,
    /// Time since the last publication; `None` if the outbox has no published event.
    pub last_publication_seconds: Option<f64>,
    /// Events appended in the last minute.
    pub appended_last_minute: i64,
    /// Events published in the last minute.
    pub published_last_minute: i64,
    /// Events of other services that took effect in the last minute.
    pub processed_last_minute: i64,
    /// The leases of each worker.
    pub leases: Vec<Lease>,
    /// The twenty aggregates that have been blocked longest.
    pub blocked: Vec<BlockedAggregate>,
    /// Parked events by consumer and reason.
    pub parked: Vec<ParkedCount>,
    /// The handlers that are paused.
    pub pauses: Vec<Pause>,
    /// The twenty types whose events have waited longest for a handler.
    pub unhandled: Vec<Unhandled>,
    /// The twenty oldest gaps in which the earlier event is missing for no known reason.
    pub gaps: Vec<Gap>,
    /// The number of dead letters.
    pub dead_letters: i64,
    /// Subscriptions with dead letters or recent events.
    pub inboxes: Vec<SubscriptionCount>,
    /// For each type of timeout, how many are more than ten seconds overdue and not taken by any
    /// instance.
    pub overdue_timeouts: Vec<(String, i64)>,
    /// Unfinished rebuilds: the subscription, and its next stream sequence.
    pub rebuilds: Vec<(String, i64)>,
    /// Open incidents, and the resolved ones of the last day.
    pub incidents: Vec<Incident>,
    /// The lines of the service's SQL function `outboxctl_problems()`.
    pub domain_problems: Vec<String>,
    /// `None` if no relay has ever used CDC.
    pub cdc: Option<CdcStatus>,
    /// The oldest transaction that keeps vacuum from cleaning up, if it is older than a minute.
    pub old_transaction: Option<OldTransaction>,
}

/// The replication slot. Without a reader, every value is `None`.
#[derive(Debug, Clone, Serialize, FromRow)]
pub struct CdcStatus {
    /// The walsender process.
    pub pid: Option<i32>,
    /// WAL that the reader has not confirmed.
    pub lag_bytes: Option<i64>,
    /// WAL that the slot retains.
    pub retained_bytes: Option<i64>,
}

/// The leases of one worker.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Lease {
    pub worker: String,
    pub events: i64,
    pub expired: i64,
    /// The time until the worker's last lease expires; negative if all have expired.
    pub seconds_left: f64,
}

/// An aggregate that a failed event blocks.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct BlockedAggregate {
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub failed_event_id: Uuid,
    pub event_type: String,
    pub failed_at: String,
    pub last_error: Option<String>,
    pub successors: i64,
}

/// The parked events of one consumer and reason.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct ParkedCount {
    pub consumer: String,
    pub reason: String,
    pub events: i64,
    pub due: i64,
    /// Events that have been due for more than ten seconds.
    pub overdue: i64,
    pub oldest_seconds: f64,
    /// The time since a consumer last parked or claimed one of them.
    pub idle_seconds: f64,
    /// The last error of one of them, if any has failed.
    #[serde(skip)]
    pub error: Option<String>,
}

/// Events of an aggregate that have not arrived, although a later one has.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Gap {
    pub consumer: String,
    /// The producer.
    pub source: String,
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub first_missing_sequence: i64,
    pub last_missing_sequence: i64,
    /// How long the later event has waited.
    pub age_seconds: f64,
}

/// The inbox of one subscription.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct SubscriptionCount {
    pub consumer: String,
    pub processed_last_minute: i64,
    pub dead_letters: i64,
}

#[derive(FromRow)]
struct Flow {
    retrying: i64,
    oldest_unpublished_seconds: Option<f64>,
    last_publication_seconds: Option<f64>,
    appended_last_minute: i64,
    published_last_minute: i64,
}

#[derive(FromRow)]
struct StateCount {
    state: String,
    events: i64,
    oldest_seconds: f64,
}

/// Reads the state of the outbox and the inbox. The queries read the backlog and the last minute's
/// events, so they stay fast however many published events the outbox retains.
pub async fn status(operator: &Operator) -> Result<Status, OperatorError> {
    let db = &operator.db;
    let service = operator.service().await?;
    let flow: Flow = sqlx::query_as(FLOW).fetch_one(db).await?;
    let states: Vec<StateCount> = sqlx::query_as(STATES).fetch_all(db).await?;
    let inboxes: Vec<SubscriptionCount> = sqlx::query_as(INBOXES).fetch_all(db).await?;
    let waiting = states
        .iter()
        .filter(|count| !matches!(count.state.as_str(), "failed" | "blocked"));
    Ok(Status {
        service,
        stream: read_source(db).await?.map(|stream| stream.name),
        subscriptions: super::operator::consumed_streams(db).await?,
        oldest_unpublished_seconds: flow.oldest_unpublished_seconds,
        oldest_waiting_seconds: waiting.map(|count| count.oldest_seconds).reduce(f64::max),
        states: states
            .into_iter()
            .map(|count| (count.state, count.events))
            .collect(),
        last_publication_seconds: flow.last_publication_seconds,
        appended_last_minute: flow.appended_last_minute,
        published_last_minute: flow.published_last_minute,
        processed_last_minute: inboxes
            .iter()
            .map(|inbox| inbox.processed_last_minute)
            .sum(),
        retrying: flow.retrying,
        dead_letters: inboxes.iter().map(|inbox| inbox.dead_letters).sum(),
        inboxes,
        domain_problems: hooks::problems(db).await?,
        leases: sqlx::query_as(LEASES).fetch_all(db).await?,
        blocked: sqlx::query_as(BLOCKED)
            .bind(MAX_LISTED as i64)
            .fetch_all(db)
            .await?,
        parked: sqlx::query_as(PARKED)
            .bind(NO_HANDLER)
            .fetch_all(db)
            .await?,
        pauses: pauses(operator).await?,
        unhandled: unhandled(operator)
            .await?
            .into_iter()
            .take(MAX_LISTED)
            .collect(),
        gaps: sqlx::query_as(GAPS)
            .bind(MAX_LISTED as i64)
            .fetch_all(db)
            .await?,
        overdue_timeouts: sqlx::query_as(OVERDUE_TIMEOUTS).fetch_all(db).await?,
        rebuilds: sqlx::query_as("SELECT consumer, next_sequence FROM inbox_rebuilds")
            .fetch_all(db)
            .await?,
        incidents: sqlx::query_as(INCIDENTS).fetch_all(db).await?,
        cdc: sqlx::query_as(CDC).fetch_optional(db).await?,
        old_transaction: oldest_transaction(db)
            .await?
            .filter(|oldest| match oldest.age_seconds {
                Some(age) => age > OLD_TRANSACTION_SECONDS,
                None => oldest.transactions_since > OLD_TRANSACTION_DISTANCE,
            }),
    })
}

/// Each subquery looks at either published or unpublished events, so that it can use the partial
/// index for that half. That is why `appended_last_minute` is the sum of two counts.
const FLOW: &str = "
SELECT (
    SELECT extract(epoch FROM clock_timestamp() - min(created_at))::float8
    FROM outbox_deliveries
    WHERE published_at IS NULL
) AS oldest_unpublished_seconds, (
    SELECT extract(epoch FROM clock_timestamp() - max(published_at))::float8
    FROM outbox_deliveries
    WHERE published_at IS NOT NULL
) AS last_publication_seconds, (
    SELECT count(*)
    FROM outbox_deliveries
    WHERE published_at IS NULL AND created_at > now() - interval '1 minute'
) + (
    SELECT count(*)
    FROM outbox_deliveries
    WHERE published_at > now() - interval '1 minute' AND created_at > now() - interval '1 minute'
) AS appended_last_minute, (
    SELECT count(*)
    FROM outbox_deliveries
    WHERE published_at > now() - interval '1 minute'
) AS published_last_minute, (
    SELECT count(*)
    FROM outbox_deliveries
    WHERE published_at IS NULL AND failed_at IS NULL AND retries > 0
) AS retrying";

const OVERDUE_TIMEOUTS: &str = "
SELECT event_type, count(*) FROM inbox_timeouts WHERE payload IS NOT NULL AND due_at < now() - interval '10 seconds' GROUP BY 1";

const INBOXES: &str = "
SELECT consumer, coalesce(processed.count, 0) AS processed_last_minute, coalesce(dead.count, 0) AS dead_letters
FROM (SELECT consumer, count(*) FROM processed_events WHERE processed_at > now() - interval '1 minute' GROUP BY 1) processed
FULL JOIN (SELECT consumer, count(*) FROM dead_letters GROUP BY 1) dead USING (consumer)
ORDER BY consumer";

const STATES: &str = concat!(
    "
WITH unpublished AS (",
    with_states!("outbox_deliveries WHERE published_at IS NULL"),
    "
)
SELECT state,
       count(*) AS events,
       extract(epoch FROM clock_timestamp() - min(created_at))::float8 AS oldest_seconds
FROM unpublished
GROUP BY state"
);

const LEASES: &str = "
SELECT locked_by AS worker,
       count(*) AS events,
       count(*) FILTER (WHERE lock_until < now()) AS expired,
       extract(epoch FROM max(lock_until) - now())::float8 AS seconds_left
FROM outbox_deliveries
WHERE published_at IS NULL AND locked_by IS NOT NULL
GROUP BY locked_by
ORDER BY locked_by";

/// The first failed event of each aggregate, because it blocks all events behind it.
const BLOCKED: &str = "
WITH heads AS (
    SELECT DISTINCT ON (aggregate_type, aggregate_id) *
    FROM outbox_deliveries
    WHERE published_at IS NULL AND failed_at IS NOT NULL
    ORDER BY aggregate_type, aggregate_id, aggregate_sequence
), shown AS (
    SELECT *
    FROM heads
    ORDER BY failed_at
    LIMIT $1
)
SELECT shown.aggregate_type, shown.aggregate_id,
       shown.event_id AS failed_event_id, event.event_type,
       to_json(shown.failed_at) #>> '{}' AS failed_at,
       shown.last_error,
       successors.count AS successors
FROM shown
JOIN outbox_events event USING (event_id)
CROSS JOIN LATERAL (
    SELECT count(*)
    FROM outbox_deliveries later
    WHERE later.published_at IS NULL
      AND later.aggregate_type = shown.aggregate_type
      AND later.aggregate_id = shown.aggregate_id
      AND later.aggregate_sequence > shown.aggregate_sequence
) successors
ORDER BY shown.failed_at";

const PARKED: &str = concat!(
    "
SELECT consumer, CASE WHEN unhandled_type IS NULL THEN reason ELSE $1 END AS reason,
       count(*) AS events,
       count(*) FILTER (WHERE next_attempt_at <= now()) AS due,
       count(*) FILTER (WHERE next_attempt_at <= now() - interval '10 seconds') AS overdue,
       extract(epoch FROM now() - min(parked_at))::float8 AS oldest_seconds,
       extract(epoch FROM now() - max(scheduled_at))::float8 AS idle_seconds,
       max(last_error) AS error
FROM ",
    explained_parked_events!(),
    " parked
GROUP BY 1, 2
ORDER BY 1, 2"
);

/// Finds the missing sequences of each gap. They begin after the last earlier event that is
/// applied, parked or a dead letter. For example, if event 1 of order 42 is applied, event 2 is a
/// dead letter and event 5 is parked, then 3 and 4 are missing.
const GAPS: &str = "
SELECT consumer, source, aggregate_type, aggregate_id,
       coalesce((
           SELECT max(sequence) FROM (
               SELECT consumer, source, aggregate_type, aggregate_id, last_sequence AS sequence FROM inbox_sequences
               UNION ALL SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence FROM parked_events
               UNION ALL SELECT consumer, source, aggregate_type, aggregate_id, aggregate_sequence FROM dead_letters
           ) known
           WHERE (consumer, source, aggregate_type, aggregate_id) = (gap.consumer, gap.source, gap.aggregate_type, gap.aggregate_id)
             AND sequence < gap.aggregate_sequence
       ), 0) + 1 AS first_missing_sequence,
       aggregate_sequence - 1 AS last_missing_sequence,
       extract(epoch FROM now() - parked_at)::float8 AS age_seconds
FROM (SELECT * FROM inbox_gaps ORDER BY parked_at LIMIT $1) gap
ORDER BY parked_at";

/// Returns no row if this outbox does not use CDC. The slot disappears with its reader, but the
/// publication stays, so a publication without a slot shows that the reader is down.
///
/// A standby returns no row either. It has a copy of the publication, but `pg_current_wal_lsn()`
/// would fail there.
const CDC: &str = "
SELECT slot.active_pid AS pid,
       pg_wal_lsn_diff(pg_current_wal_lsn(), slot.confirmed_flush_lsn)::bigint AS lag_bytes,
       pg_wal_lsn_diff(pg_current_wal_lsn(), slot.restart_lsn)::bigint AS retained_bytes
FROM outbox_cdc_names() names
LEFT JOIN pg_replication_slots slot
       ON slot.slot_name = names.slot AND slot.confirmed_flush_lsn IS NOT NULL
WHERE NOT pg_is_in_recovery() AND (slot.active OR (names.publication, names.schema, 'outbox_events') IN (
    SELECT pubname, schemaname, tablename FROM pg_publication_tables
))";
