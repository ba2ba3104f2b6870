//! Starts the rebuild of a projection by emptying its tables and its inbox. The running service
//! then applies the stream again: see `rebuild.rs` in outbox-core.
//!
//! Emptying the tables cannot be undone, so most of this module checks first that the stream still
//! has every event. If event 1 of order 42 had expired, that order would never come back.

use std::collections::{BTreeSet, HashMap};

use futures::TryStreamExt;
use outbox_core::internal::shared::{covers, scan};
use outbox_core::{AggregateId, Broker, Envelope};
use serde::Serialize;
use serde_json::json;
use sqlx::{AssertSqlSafe, FromRow, PgConnection};

use super::action;
use super::error::OperatorError;
use super::operator::{DryRun, Operator};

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
    /// The other subscriptions that project to one of `tables`. They are rebuilt too, because the
    /// rebuild cannot tell their rows from the others.
    pub shared_with: Vec<String>,
}

#[derive(FromRow)]
struct Projection {
    consumer: String,
    stream: String,
    filter: String,
    is_ordered: bool,
    has_external_calls: bool,
    projection_tables: Vec<String>,
    /// Those tables and their partitions, which a deletion empties too.
    emptied_tables: Vec<String>,
}

/// The sequences in the stream, by source and aggregate.
type History = HashMap<(String, AggregateId), BTreeSet<i64>>;

/// Starts the rebuild of a subscription that [projects to
/// tables](outbox_core::Subscription::projecting_to). The tables are incomplete until the service has
/// applied the whole stream again. While they are being emptied, the service's other consumers wait
/// too. Every subscription that shares a table with it is rebuilt in the same transaction.
///
/// Fails with [`OperatorError::Refused`] if a stream lacks events that were not erased, if a foreign
/// key would carry the deletion to another table, and during a deploy that changes a subscription.
pub async fn rebuild(
    operator: &Operator,
    broker: &Broker,
    subscription: &str,
    dry_run: DryRun,
) -> Result<Rebuild, OperatorError> {
    let projections = sharing_tables(operator, subscription).await?;
    let mut plan = Rebuild {
        tables: Vec::new(),
        events: 0,
        has_external_calls: projections.iter().any(|it| it.has_external_calls),
        shared_with: Vec::new(),
    };
    let mut refills = Vec::new();
    for projection in &projections {
        let refill = plan_refill(operator, broker, projection).await?;
        plan.events += refill.events;
        refills.push(refill);
        for table in &projection.projection_tables {
            if !plan.tables.contains(table) {
                plan.tables.push(table.clone());
            }
        }
        if projection.consumer != subscription {
            plan.shared_with.push(projection.consumer.clone());
        }
    }
    let emptied = projections.iter().flat_map(|it| &it.emptied_tables);
    let dependent: Option<(String, String)> = sqlx::query_as(DEPENDENT_TABLE)
        .bind(Vec::from_iter(emptied))
        .fetch_optional(&operator.db)
        .await?;
    if let Some((table, key)) = dependent {
        return Err(OperatorError::Refused(format!(
            "the foreign key {key} would change or delete rows of {table}, which the rebuild does not fill again"
        )));
    }
    if dry_run == DryRun::No {
        reset(operator, &plan.tables, &refills).await?;
    }
    Ok(plan)
}

/// Returns the projection `subscription`, followed by those that share a table with it, or with one
/// another.
async fn sharing_tables(
    operator: &Operator,
    subscription: &str,
) -> Result<Vec<Projection>, OperatorError> {
    super::inbox::ensure_subscription(operator, subscription).await?;
    let refuse = |reason| Err(OperatorError::Refused(reason));
    let mut others: Vec<Projection> = sqlx::query_as(PROJECTIONS).fetch_all(&operator.db).await?;
    let mut found: Vec<Projection> = Vec::new();
    let mut next = Some(subscription.to_owned());
    while let Some(name) = next {
        let mut releases = Vec::from_iter(others.extract_if(.., |it| it.consumer == name));
        let Some(projection) = releases.pop() else {
            return refuse(format!("no running release has the subscription {name}"));
        };
        // A second row means that two releases are running. An instance of the old release would
        // apply some of the events with its old handlers, and leave the new tables incomplete.
        if !releases.is_empty() {
            return refuse(format!(
                "two releases declare {name} differently: try again when only one has run for a minute"
            ));
        }
        if projection.projection_tables.is_empty() {
            return refuse(format!(
                "{name} is not a projection: declare its tables with Subscription::projecting_to"
            ));
        }
        found.push(projection);
        let is_emptied = |table| found.iter().any(|it| it.emptied_tables.contains(table));
        next = others
            .iter()
            .find(|other| other.emptied_tables.iter().any(is_emptied))
            .map(|other| other.consumer.clone());
    }
    Ok(found)
}

/// What the service must apply again for one subscription.
struct Refill<'a> {
    subscription: &'a str,
    first_message: i64,
    events: usize,
}

/// Fails unless the stream has every event of the projection.
async fn plan_refill<'a>(
    operator: &Operator,
    broker: &Broker,
    projection: &'a Projection,
) -> Result<Refill<'a>, OperatorError> {
    let db = &operator.db;
    let subscription = &projection.consumer;
    let refuse = |reason| {
        Err(OperatorError::Refused(format!(
            "the history is gone: {reason}, so {subscription} cannot fill its tables again"
        )))
    };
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
            "stream {} begins at message {first}",
            projection.stream
        ));
    }
    let history = read_history(broker, projection, first..=state.last_sequence).await?;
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
                "stream {} lacks event {missing} of {kind} {key}",
                projection.stream
            ));
        }
    }
    Ok(Refill {
        subscription,
        first_message: first as i64,
        events: history.values().map(BTreeSet::len).sum(),
    })
}

const APPLIED: &str = "SELECT source, aggregate_type, aggregate_id, erased_sequence, last_sequence FROM inbox_sequences WHERE consumer = $1";
const IS_MISSING: &str = "SELECT EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'messages_missed' AND $1 = ANY (subscriptions) AND resolved_at IS NULL)";

/// `to_regclass` gives `totals` and `public.totals` the same name.
const PROJECTIONS: &str = "
    SELECT consumer, stream, filter, is_ordered, has_external_calls,
           ARRAY(SELECT coalesce(to_regclass(name)::text, name) FROM unnest(projection_tables) name) AS projection_tables,
           ARRAY(WITH RECURSIVE emptied (id) AS (
                     SELECT to_regclass(name) FROM unnest(projection_tables) name
                     UNION SELECT inhrelid::regclass FROM pg_inherits JOIN emptied ON inhparent = id
                 ) SELECT id::text FROM emptied WHERE id IS NOT NULL) AS emptied_tables
    FROM inbox_subscriptions
    ORDER BY consumer";

/// Finds a table outside $1 that a deletion from $1 reaches, by `ON DELETE CASCADE`, `SET NULL` or
/// `SET DEFAULT`.
const DEPENDENT_TABLE: &str = "
    SELECT conrelid::regclass::text, conname::text FROM pg_constraint
    WHERE contype = 'f' AND confdeltype IN ('c', 'n', 'd') AND conparentid = 0
      AND confrelid::regclass::text = ANY ($1) AND conrelid::regclass::text <> ALL ($1)
    LIMIT 1";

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
            .filter(|message| covers(&projection.filter, &message.subject))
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
    tables: &[String],
    refills: &[Refill<'_>],
) -> Result<(), OperatorError> {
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
    empty(&mut tx, tables).await?;
    for refill in refills {
        rewind_inbox(&mut tx, refill).await?;
        let details = json!({"subscription": refill.subscription, "tables": tables});
        action::record(operator, &mut tx, "rebuild", refill.events, details).await?;
    }
    Ok(tx.commit().await?)
}

/// Deletes the rows of `tables` until none is left. One run is not enough if a trigger on the first
/// table keeps sums in the second: it fires when both are empty, and writes a sum of -120, to which the
/// rebuild would then add 120.
async fn empty(tx: &mut PgConnection, tables: &[String]) -> Result<(), OperatorError> {
    let mut deletions = Vec::new();
    let mut rows = Vec::new();
    for (index, table) in tables.iter().enumerate() {
        let quoted: String = sqlx::query_scalar("SELECT $1::regclass::text")
            .bind(table)
            .fetch_one(&mut *tx)
            .await?;
        deletions.push(format!("deletion_{index} AS (DELETE FROM {quoted})"));
        rows.push(format!("EXISTS (SELECT FROM {quoted})"));
    }
    // In one statement, the foreign keys between these tables are checked only when all are empty. A
    // deferred trigger must not wait for the commit, where we could no longer see what it writes.
    let delete = format!(
        "SET CONSTRAINTS ALL IMMEDIATE; WITH {} SELECT",
        deletions.join(", ")
    );
    let has_rows = format!("SELECT {}", rows.join(" OR "));
    // Each table's triggers can fill the next table.
    for _ in tables {
        sqlx::raw_sql(AssertSqlSafe(&*delete))
            .execute(&mut *tx)
            .await?;
        let has_rows = sqlx::query_scalar::<_, bool>(AssertSqlSafe(&*has_rows));
        if !has_rows.fetch_one(&mut *tx).await? {
            return Ok(());
        }
    }
    Err(OperatorError::Refused(format!(
        "a trigger keeps rows in {}, so the rebuild cannot empty them",
        tables.join(" or ")
    )))
}

async fn rewind_inbox(tx: &mut PgConnection, refill: &Refill<'_>) -> sqlx::Result<()> {
    let subscription = refill.subscription;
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
        .bind(refill.first_message)
        .execute(tx)
        .await?;
    Ok(())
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
