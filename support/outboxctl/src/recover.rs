//! Recover: an operator accepts what a database from a backup has forgotten.
//!
//! The service has put the events back into the outbox already. What they report is still missing from the business
//! rows, and only an operator can say whether it will be there again.

use serde::Serialize;
use serde_json::json;
use sqlx::FromRow;
use uuid::Uuid;

use crate::error::OperatorError;
use crate::losses::{Incident, loss_columns};
use crate::operator::{DryRun, Operator};

/// What was accepted, or would be.
#[derive(Debug, Clone, Serialize)]
pub struct Recovered {
    /// The aggregates whose rows lack the changes of forgotten events.
    pub behind: Vec<RowBehind>,
    /// The open losses that only an operator resolves, by kind and stream.
    pub losses: Vec<Incident>,
}

/// An aggregate whose business row is behind its events.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct RowBehind {
    pub aggregate_type: String,
    pub aggregate_id: Uuid,
    /// The sequences that are missing from the row.
    pub first_sequence: i64,
    pub last_sequence: i64,
    /// The types of their events, in order.
    pub events: Vec<String>,
}

impl Operator {
    /// Accepts that the changes of forgotten events are repaired or given up: the service takes changes from clients
    /// again. Also resolves the losses that no program can repair.
    pub async fn recover(&self, dry_run: DryRun) -> Result<Recovered, OperatorError> {
        let mut tx = self.db.begin().await?;
        let losses: Vec<Incident> = sqlx::query_as(RESOLVE_LOSSES).fetch_all(&mut *tx).await?;
        let behind: Vec<RowBehind> = sqlx::query_as(ACCEPT).fetch_all(&mut *tx).await?;
        let accepted: usize = behind.iter().map(|row| row.events.len()).sum();
        let recovered = Recovered { behind, losses };
        if dry_run == DryRun::No && !recovered.is_empty() {
            self.record(&mut tx, "recover", accepted, json!({"touched": recovered})).await?;
            tx.commit().await?;
        }
        Ok(recovered)
    }
}

impl Recovered {
    /// Is there nothing to accept?
    pub fn is_empty(&self) -> bool {
        self.behind.is_empty() && self.losses.is_empty()
    }
}

/// Lists exactly what it accepts, because the service may put more forgotten events back meanwhile.
const ACCEPT: &str = "
WITH accepted AS (
    UPDATE forgotten_events SET settled_at = now()
    WHERE settled_at IS NULL
    RETURNING event_id
)
SELECT aggregate_type, aggregate_id,
       min(aggregate_sequence) AS first_sequence,
       max(aggregate_sequence) AS last_sequence,
       array_agg(event_type ORDER BY aggregate_sequence) AS events
FROM accepted
JOIN outbox_events USING (event_id)
GROUP BY aggregate_type, aggregate_id
ORDER BY min(created_at), aggregate_id";

/// The other kinds are resolved by the program that repairs them.
const RESOLVE_LOSSES: &str = concat!(
    "
UPDATE store_losses
SET resolved_at = now()
WHERE resolved_at IS NULL
  AND kind IN ('outbox_forgot', 'inbox_range_gone', 'event_conflict')
RETURNING ",
    loss_columns!()
);
