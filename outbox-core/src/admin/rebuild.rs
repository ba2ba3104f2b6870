//! Starts the rebuild of a projection by emptying its tables and its inbox. The running service
//! then applies the stream again: see `recovery::rebuild`.
//!
//! Emptying the tables cannot be undone, so most of this module checks first that the stream still
//! has every event. If event 1 of order 42 had expired, that order would never come back.

use std::collections::{BTreeSet, HashMap};

use futures::TryStreamExt;
use serde::Serialize;
use serde_json::json;
use sqlx::{AssertSqlSafe, FromRow};

use super::action;
use super::error::OperatorError;
use super::operator::{DryRun, Operator};
use crate::event::{AggregateId, Envelope};
use crate::nats::broker::Broker;
use crate::nats::subject;
use crate::recovery::check::scan;

/// What a rebuild does.
#[derive(Debug, Serialize)]
#[non_exhaustive]
pub struct Rebuild {
    /// The tables that the rebuild empties.
    pub tables: Vec<String>,
    /// The number of events that the service applies again.
    pub events: usize,
    /// True if a handler calls another system. The rebuild repeats that call for each event.
    pub has_external_calls: bool,
    /// The other subscriptions that project to one of `tables`. The rebuild deletes their rows too,
    /// and those come back only with a rebuild of their own.
    pub shared_with: Vec<String>,
}

#[derive(FromRow)]
struct Projection {
    stream: String,
    filter: String,
    is_ordered: bool,
    has_external_calls: bool,
    projection_tables: Vec<String>,
}

/// The sequences in the stream, by source and aggregate.
type History = HashMap<(String, AggregateId), BTreeSet<i64>>;

/// Starts the rebuild of a subscription that [projects to
/// tables](crate::Subscription::projecting_to). The tables are incomplete until the service has
/// applied the whole stream again. While they are being emptied, the service's other consumers wait
/// too.
///
/// Fails with [`OperatorError::Refused`] if the stream lacks events that were not erased, and
/// during a deploy that changes the subscription.
pub async fn rebuild(
    operator: &Operator,
    broker: &Broker,
    subscription: &str,
    dry_run: DryRun,
) -> Result<Rebuild, OperatorError> {
    let db = &operator.db;
    let refuse = |reason| Err(OperatorError::Refused(reason));
    let projection =
        sqlx::query_as("SELECT * FROM inbox_subscriptions WHERE consumer = $1").bind(subscription);
    let mut releases: Vec<Projection> = projection.fetch_all(db).await?;
    let Some(projection) = releases.pop() else {
        return refuse(format!("this service has no subscription {subscription}"));
    };
    // A second row means that two releases are running. An instance of the old release would apply
    // some of the events with its old handlers, and leave the new release's tables incomplete.
    if !releases.is_empty() {
        return refuse(format!(
            "two releases declare {subscription} differently: try again when only one has run for a minute"
        ));
    }
    if projection.projection_tables.is_empty() {
        return refuse(format!(
            "{subscription} is not a projection: declare its tables with Subscription::projecting_to"
        ));
    }
    // Read the inbox first and the stream second. The service goes on working meanwhile, so in the
    // other order the inbox could have a new event that the stream would seem to have lost.
    let applied: Vec<(String, String, String, i64, i64)> = sqlx::query_as(APPLIED)
        .bind(subscription)
        .fetch_all(db)
        .await?;
    let state = broker
        .stream(&projection.stream)
        .await?
        .cached_info()
        .state
        .clone();
    let first = state.first_sequence.max(1);
    let is_missing: bool = sqlx::query_scalar(IS_MISSING)
        .bind(subscription)
        .fetch_one(db)
        .await?;
    if is_missing || (first > 1 && applied.is_empty()) {
        return refuse(format!(
            "the history is gone: stream {} begins at message {first}",
            projection.stream
        ));
    }
    let history = read_history(broker, &projection, first..=state.last_sequence).await?;
    let applied: HashMap<_, _> = applied
        .into_iter()
        .map(|(source, kind, key, erased, last)| {
            ((source, AggregateId { kind, key }), (erased, last))
        })
        .collect();
    let none = BTreeSet::new();
    for aggregate in applied.keys().chain(history.keys()) {
        let (erased, last) = applied.get(aggregate).copied().unwrap_or_default();
        let found = history.get(aggregate).unwrap_or(&none);
        let last = last.max(found.last().copied().unwrap_or_default());
        if let Some(missing) = (erased + 1..=last).find(|sequence| !found.contains(sequence)) {
            let AggregateId { kind, key } = &aggregate.1;
            return refuse(format!(
                "the history is gone: stream {} lacks event {missing} of {kind} {key}",
                projection.stream
            ));
        }
    }

    let Projection {
        projection_tables: tables,
        has_external_calls,
        ..
    } = projection;
    let shared_with = sqlx::query_scalar(SHARED_WITH)
        .bind(subscription)
        .bind(&tables)
        .fetch_all(db)
        .await?;
    let plan = Rebuild {
        tables,
        events: history.values().map(BTreeSet::len).sum(),
        has_external_calls,
        shared_with,
    };
    if dry_run == DryRun::No {
        reset(operator, subscription, &plan, first as i64).await?;
    }
    Ok(plan)
}

const APPLIED: &str = "SELECT source, aggregate_type, aggregate_id, erased_sequence, last_sequence FROM inbox_sequences WHERE consumer = $1";
const IS_MISSING: &str = "SELECT EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'messages_missed' AND $1 = ANY (subscriptions) AND resolved_at IS NULL)";

/// The subscriptions other than $1 that project to one of the tables $2. `to_regclass` finds that
/// `totals` and `public.totals` are the same table.
const SHARED_WITH: &str = "
    SELECT DISTINCT consumer FROM inbox_subscriptions, unnest(projection_tables) AS theirs, unnest($2::text[]) AS ours
    WHERE consumer <> $1 AND to_regclass(theirs) = to_regclass(ours)
    ORDER BY consumer";

async fn read_history(
    broker: &Broker,
    projection: &Projection,
    range: std::ops::RangeInclusive<u64>,
) -> Result<History, OperatorError> {
    let mut history = History::new();
    let mut chunks = scan(broker, &projection.stream, range);
    while let Some(messages) = chunks.try_next().await? {
        for mut message in messages
            .into_iter()
            .filter(|message| subject::covers(&projection.filter, &message.subject))
        {
            message.set_ordered(projection.is_ordered);
            if let Ok(event) = Envelope::read(&message) {
                history
                    .entry((event.source, event.aggregate))
                    .or_default()
                    .insert(event.sequence);
            }
        }
    }
    Ok(history)
}

async fn reset(
    operator: &Operator,
    subscription: &str,
    plan: &Rebuild,
    first: i64,
) -> sqlx::Result<()> {
    let mut tx = operator.db.begin().await?;
    // Every handler's transaction writes this table first. So the lock waits for the running
    // handlers and holds new ones back, and none can write to a projection that is half emptied.
    sqlx::raw_sql("LOCK inbox_sequences IN EXCLUSIVE MODE")
        .execute(&mut *tx)
        .await?;
    // A row-level security policy could hide rows from the `DELETE`, and the rebuild would then
    // apply their events on top of them. With this setting, the `DELETE` fails instead.
    sqlx::raw_sql("SET LOCAL row_security = off")
        .execute(&mut *tx)
        .await?;
    for table in &plan.tables {
        let quoted: String = sqlx::query_scalar("SELECT $1::regclass::text")
            .bind(table)
            .fetch_one(&mut *tx)
            .await?;
        sqlx::query(AssertSqlSafe(format!("DELETE FROM {quoted}")))
            .execute(&mut *tx)
            .await?;
    }
    for table in [
        "processed_events",
        "parked_events",
        "dead_letters",
        "inbox_rebuilds",
    ] {
        sqlx::query(AssertSqlSafe(format!(
            "DELETE FROM {table} WHERE consumer = $1"
        )))
        .bind(subscription)
        .execute(&mut *tx)
        .await?;
    }
    sqlx::query(REWIND)
        .bind(subscription)
        .execute(&mut *tx)
        .await?;
    sqlx::query("INSERT INTO inbox_rebuilds VALUES ($1, DEFAULT, $2)")
        .bind(subscription)
        .bind(first)
        .execute(&mut *tx)
        .await?;
    action::record(
        operator,
        &mut tx,
        "rebuild",
        plan.events,
        json!({"subscription": subscription, "tables": plan.tables}),
    )
    .await?;
    tx.commit().await
}

/// Takes each aggregate back to sequence 0, or to its last erased event, because erased events will
/// not come again.
///
/// An aggregate whose events are all erased is left alone, and keeps `last_event_id` and
/// `last_event_time`. If the producer reuses the key, the inbox needs those to report the new event
/// as a conflict, and not drop it as a duplicate.
const REWIND: &str = "
    UPDATE inbox_sequences SET last_sequence = erased_sequence, last_event_id = NULL, last_event_time = NULL
    WHERE consumer = $1 AND last_sequence > erased_sequence";
