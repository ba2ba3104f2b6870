//! What a store lost although it had acknowledged it, and the operator's decision to live with it.

use serde::Serialize;
use serde_json::json;
use sqlx::FromRow;

use crate::error::OperatorError;
use crate::operator::{DryRun, Operator};

macro_rules! loss_columns {
    () => {
        "kind, stream, first_sequence, last_sequence, events,
       to_json(noticed_at) #>> '{}' AS noticed_at,
       to_json(resolved_at) #>> '{}' AS resolved_at"
    };
}
pub(crate) use loss_columns;

/// Whether a purge removed the event of this `delivery` from the stream `$stream`, and an operator has accepted that.
macro_rules! is_in_accepted_purge {
    ($stream:literal) => {
        concat!(
            "EXISTS (
      SELECT FROM store_losses
      WHERE kind = 'stream_purged' AND stream = ",
            $stream,
            " AND resolved_at IS NOT NULL
        AND delivery.stream_sequence <= last_sequence
        AND delivery.published_at <= noticed_at
  )"
        )
    };
}
pub(crate) use is_in_accepted_purge;

/// A loss of the broker or of a database.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct Incident {
    pub kind: String,
    pub stream: String,
    pub first_sequence: i64,
    pub last_sequence: i64,
    pub events: i64,
    pub noticed_at: String,
    /// `None` while the loss is open.
    pub resolved_at: Option<String>,
}

impl Operator {
    /// Closes the open losses of this kind without a repair. Returns them. What a database forgot stays open, because only
    /// [`Operator::recover`] lets the service take changes again.
    pub async fn accept(&self, kind: &str, dry_run: DryRun) -> Result<Vec<Incident>, OperatorError> {
        let mut tx = self.db.begin().await?;
        let accepted: Vec<Incident> = sqlx::query_as(ACCEPT).bind(kind).fetch_all(&mut *tx).await?;
        if dry_run == DryRun::No && !accepted.is_empty() {
            let details = json!({"asked": {"kind": kind}, "touched": accepted});
            self.record(&mut tx, "accept", accepted.len(), details).await?;
            tx.commit().await?;
        }
        Ok(accepted)
    }
}

/// Every open loss, and the resolved ones of the last day.
pub(crate) const LOSSES: &str = concat!(
    "SELECT ",
    loss_columns!(),
    "
FROM store_losses
WHERE resolved_at IS NULL OR noticed_at > now() - interval '1 day'
ORDER BY noticed_at"
);

const ACCEPT: &str = concat!(
    "
UPDATE store_losses
SET resolved_at = now()
WHERE kind = $1 AND kind <> 'outbox_forgot' AND resolved_at IS NULL
RETURNING ",
    loss_columns!()
);
