//! Lists and cancels the timeouts that a service has scheduled.
//!
//! When the service takes a due timeout, the timeout becomes a parked event of the subscription
//! `timeouts`. From then on, [`resolve`](super::resolve()) retries or discards it, and this module
//! leaves it alone.

use serde::Serialize;
use serde_json::json;
use sqlx::postgres::PgArguments;
use sqlx::query::QueryAs;
use sqlx::{FromRow, Postgres};
use uuid::Uuid;

use super::action::record;
use super::error::OperatorError;
use super::hooks::required_timeouts;
use super::names::{is_timeout_aggregate, keys, keys_of_all};
use super::operator::{DryRun, Operator};

/// A timeout that no instance of the service has taken yet.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct ScheduledTimeout {
    pub event_id: Uuid,
    pub event_type: String,
    pub event_version: Option<i64>,
    pub aggregate_type: Option<String>,
    /// The key under which the service scheduled the timeout.
    pub aggregate_id: String,
    pub due_at: String,
}

/// A timeout must match every field that is set.
#[derive(Debug, Clone, Default, Serialize)]
pub struct TimeoutFilter {
    /// The timeouts with these ids.
    pub ids: Option<Vec<Uuid>>,
    /// The timeouts of the aggregate `type/key`, or of all aggregates with this key.
    pub aggregate: Option<String>,
    /// The timeouts of this type.
    pub event_type: Option<String>,
}

impl TimeoutFilter {
    /// Starts a query with this filter bound to $1 to $3.
    fn query(&self, sql: &'static str) -> QueryAs<'_, Postgres, ScheduledTimeout, PgArguments> {
        sqlx::query_as(sql)
            .bind(&self.ids)
            .bind(self.aggregate.as_deref().map(keys))
            .bind(&self.event_type)
    }
}

/// The result of [`cancel_timeouts`].
#[derive(Debug, Clone, Serialize)]
pub struct CancelledTimeouts {
    /// The timeouts that were cancelled, or would be.
    pub cancelled: Vec<ScheduledTimeout>,
    /// The selected ids that no scheduled timeout has.
    pub unknown: Vec<Uuid>,
}

/// Lists at most `limit` matching timeouts. The timeout that is due first comes first.
pub async fn scheduled_timeouts(
    operator: &Operator,
    filter: &TimeoutFilter,
    limit: Option<i64>,
) -> Result<Vec<ScheduledTimeout>, OperatorError> {
    Ok(filter
        .query(LIST)
        .bind(limit)
        .fetch_all(&operator.db)
        .await?)
}

/// Lists the timeouts of all these aggregates, each named as `type/key` or by its key alone. The
/// timeout that is due first comes first.
pub(super) async fn timeouts_of(
    operator: &Operator,
    aggregates: &[String],
) -> Result<Vec<ScheduledTimeout>, OperatorError> {
    Ok(sqlx::query_as(OF_AGGREGATES)
        .bind(aggregates)
        .bind(keys_of_all(aggregates))
        .fetch_all(&operator.db)
        .await?)
}

/// Cancels the matching timeouts, so that their handlers never run. Refuses if the service requires
/// one of them.
///
/// The audit log records the timeouts without their payloads, because an operator often cancels a
/// timeout in order to erase personal data.
pub async fn cancel_timeouts(
    operator: &Operator,
    filter: &TimeoutFilter,
    dry_run: DryRun,
) -> Result<CancelledTimeouts, OperatorError> {
    let required = required_timeouts(operator).await?;
    let mut tx = operator.db.begin().await?;
    let query = match dry_run {
        DryRun::Yes => filter.query(LIST).bind(None::<i64>),
        DryRun::No => filter.query(DELETE),
    };
    let cancelled = query.fetch_all(&mut *tx).await?;
    let mut types = cancelled.iter().map(|timeout| &timeout.event_type);
    if let Some(event_type) = types.find(|event_type| required.contains(event_type)) {
        return Err(OperatorError::Refused(is_required(event_type)));
    }
    if dry_run == DryRun::No && !cancelled.is_empty() {
        let details = json!({"request": filter, "timeouts": cancelled});
        record(
            operator,
            &mut tx,
            "timeouts cancel",
            cancelled.len(),
            details,
        )
        .await?;
    }
    tx.commit().await?;
    let mut unknown = filter.ids.clone().unwrap_or_default();
    unknown.retain(|id| cancelled.iter().all(|timeout| timeout.event_id != *id));
    Ok(CancelledTimeouts { cancelled, unknown })
}

/// Why an operator cannot cancel or discard a timeout of this type.
pub(super) fn is_required(event_type: &str) -> String {
    format!(
        "the service requires each {event_type} to run, so it can be neither cancelled nor discarded: \
         wait for it, or repair what makes it fail and retry it"
    )
}

/// The columns of a [`ScheduledTimeout`].
macro_rules! columns {
    () => {
        " event_id, event_type, (headers ->> 'ce-dataschemaversion')::bigint AS event_version,
          headers ->> 'ce-aggregatetype' AS aggregate_type, key AS aggregate_id, to_json(due_at) #>> '{}' AS due_at "
    };
}

/// The service clears `payload` when it takes a timeout. If a cancellation races with that update,
/// PostgreSQL checks this condition again on the updated row, so only one of the two wins.
macro_rules! matching_timeouts {
    () => {
        concat!(
            " FROM inbox_timeouts
          WHERE payload IS NOT NULL AND NOT is_started
            AND ($1::uuid[] IS NULL OR event_id = ANY ($1))
            AND ($2::text[] IS NULL OR ",
            is_timeout_aggregate!("$2[1:1]", "$2"),
            ")
            AND ($3::text IS NULL OR event_type = $3) "
        )
    };
}

const LIST: &str = concat!(
    "SELECT",
    columns!(),
    matching_timeouts!(),
    "ORDER BY inbox_timeouts.due_at, event_id LIMIT $4"
);

const OF_AGGREGATES: &str = concat!(
    "SELECT",
    columns!(),
    "FROM inbox_timeouts
     WHERE payload IS NOT NULL AND NOT is_started AND ",
    is_timeout_aggregate!("$1", "$2"),
    " ORDER BY inbox_timeouts.due_at, event_id"
);

const DELETE: &str = concat!("DELETE", matching_timeouts!(), "RETURNING", columns!());
