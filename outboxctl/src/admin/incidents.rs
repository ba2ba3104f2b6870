//! Lists and resolves data-loss incidents.

use outbox_core::internal::shared::{IncidentKind, resolve_lost_changes};
use serde::Serialize;
use serde_json::json;
use sqlx::FromRow;

use super::error::OperatorError;
use super::operator::{DryRun, Operator};

macro_rules! incident_columns {
    () => {
        "kind, stream, subscriptions, first_sequence, last_sequence, events,
       to_json(noticed_at) #>> '{}' AS noticed_at,
       to_json(resolved_at) #>> '{}' AS resolved_at"
    };
}

/// Data loss in the broker or a database.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Incident {
    pub kind: String,
    pub stream: String,
    /// The subscriptions that lack events; empty if the incident concerns the whole stream.
    pub subscriptions: Vec<String>,
    pub first_sequence: i64,
    pub last_sequence: i64,
    pub events: i64,
    pub noticed_at: String,
    /// `None` while the incident is open.
    pub resolved_at: Option<String>,
}

/// Incidents, and the changes that a restore has lost.
#[derive(Debug, Clone, Serialize)]
#[allow(missing_docs)]
pub struct IncidentReport {
    pub incidents: Vec<Incident>,
    pub lost_changes: Vec<LostChanges>,
}

/// The changes to one aggregate that a restore has lost, although their events were published.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct LostChanges {
    pub aggregate_type: String,
    pub aggregate_id: String,
    pub first_sequence: i64,
    pub last_sequence: i64,
    /// The types of the events, in sequence order.
    pub events: Vec<String>,
}

/// The open incidents, and the resolved ones of the last day.
pub async fn incidents(operator: &Operator) -> Result<IncidentReport, OperatorError> {
    Ok(IncidentReport {
        incidents: sqlx::query_as(INCIDENTS).fetch_all(&operator.db).await?,
        lost_changes: sqlx::query_as(LOST_CHANGES).fetch_all(&operator.db).await?,
    })
}

/// Closes the open incidents of this kind, and repairs nothing.
///
/// By resolving `outbox_rolled_back`, you declare that you have made the lost changes by hand, or
/// have given them up. Their aggregates can then change again, and neither a handler nor a repairer
/// will repeat those changes.
pub async fn resolve_incidents(
    operator: &Operator,
    kind: &str,
    dry_run: DryRun,
) -> Result<IncidentReport, OperatorError> {
    // All statements use one snapshot. Otherwise the reconciler could find another lost change
    // after we have listed them, and we would resolve a change that the report does not show.
    let mut tx = operator
        .db
        .begin_with("BEGIN ISOLATION LEVEL REPEATABLE READ")
        .await?;
    let incidents = sqlx::query_as(RESOLVE)
        .bind(kind)
        .fetch_all(&mut *tx)
        .await?;
    let mut report = IncidentReport {
        incidents,
        lost_changes: Vec::new(),
    };
    if kind == IncidentKind::OutboxRolledBack.as_ref() {
        report.lost_changes = sqlx::query_as(LOST_CHANGES).fetch_all(&mut *tx).await?;
        resolve_lost_changes(&mut tx, None).await?;
    }
    let count = report.incidents.len() + report.lost_changes.len();
    if dry_run == DryRun::No && count > 0 {
        let details = json!({"request": {"kind": kind}, "result": report});
        super::action::record(operator, &mut tx, "incidents resolve", count, details).await?;
        tx.commit().await?;
    }
    Ok(report)
}

const LOST_CHANGES: &str = "
    SELECT aggregate_type, aggregate_id, min(aggregate_sequence) AS first_sequence, max(aggregate_sequence) AS last_sequence,
           array_agg(event_type ORDER BY aggregate_sequence) AS events
    FROM recovered_events JOIN outbox_events USING (event_id)
    WHERE resolved_at IS NULL
    GROUP BY aggregate_type, aggregate_id
    ORDER BY min(created_at), aggregate_id";

pub(crate) const INCIDENTS: &str = concat!(
    "SELECT ",
    incident_columns!(),
    "
FROM data_loss_incidents
WHERE resolved_at IS NULL OR noticed_at > now() - interval '1 day'
ORDER BY noticed_at"
);

const RESOLVE: &str = concat!(
    "
UPDATE data_loss_incidents
SET resolved_at = now()
WHERE kind = $1 AND resolved_at IS NULL
RETURNING ",
    incident_columns!()
);
