//! Repairs of the outbox: requeues failed events, and releases the leases of a dead worker.
//!
//! A dry run locks and counts the same rows as the real repair, and then rolls back.

use outbox_core::internal::notify_relays;
use serde::Serialize;
use serde_json::json;
use uuid::Uuid;

use super::error::OperatorError;
use super::impact::{Impact, impact_of};
use super::operator::{DryRun, Operator};
use super::selection::{Selection, selected};

/// What a repair changed, or would change.
#[derive(Debug, Clone, Serialize)]
pub struct Repaired {
    /// The repaired events.
    pub impact: Impact,
    /// The number of events that waited behind these and are due again.
    pub successors: usize,
    /// Events that were selected by id and do not need this repair.
    pub refused: Vec<Uuid>,
}

/// Makes failed events due again, and resets their attempts to zero. The later events of their
/// aggregates, which have waited behind them, become due too. `last_error` is kept, so you can
/// still see why an event had failed.
///
/// With `error`, only the events whose last error contains that text are selected, in any case.
pub async fn requeue(
    operator: &Operator,
    selection: &Selection,
    error: Option<&str>,
    dry_run: DryRun,
) -> Result<Repaired, OperatorError> {
    let mut tx = operator.db.begin().await?;
    let selected: Vec<(Uuid,)> = selection
        .query(SELECT_FAILED)
        .bind(error)
        .fetch_all(&mut *tx)
        .await?;
    let selected: Vec<Uuid> = selected.into_iter().map(|(event_id,)| event_id).collect();
    let locked: Vec<(Uuid, bool)> = sqlx::query_as(LOCK_FAILED_AND_SUCCESSORS)
        .bind(selected)
        .fetch_all(&mut *tx)
        .await?;
    let ids = |is_failed| {
        locked
            .iter()
            .filter(|row| row.1 == is_failed)
            .map(|row| row.0)
            .collect::<Vec<_>>()
    };
    let failed = ids(true);
    let successors = ids(false);
    let impact = impact_of(&mut tx, failed.clone()).await?;
    let refused = selection.missing(&failed);
    let repaired = Repaired {
        impact,
        successors: successors.len(),
        refused,
    };
    if dry_run == DryRun::No && !failed.is_empty() {
        sqlx::query(REQUEUE).bind(&failed).execute(&mut *tx).await?;
        sqlx::query(MAKE_DUE)
            .bind(&successors)
            .execute(&mut *tx)
            .await?;
        let mut request = selection.as_json();
        request["error"] = error.into();
        let details = json!({"request": request, "result": repaired, "event_ids": failed});
        super::action::record(operator, &mut tx, "requeue", failed.len(), details).await?;
        tx.commit().await?;
        notify_relays(&operator.db).await?;
    }
    Ok(repaired)
}

/// Clears the leases of `worker`, so that any relay may claim its events at once. If the worker is
/// alive after all, it can no longer mark them, and another relay publishes them again.
pub async fn release(
    operator: &Operator,
    worker: &str,
    dry_run: DryRun,
) -> Result<Repaired, OperatorError> {
    let mut tx = operator.db.begin().await?;
    let leased: Vec<Uuid> = sqlx::query_scalar(LOCK_LEASED)
        .bind(worker)
        .fetch_all(&mut *tx)
        .await?;
    let impact = impact_of(&mut tx, leased.clone()).await?;
    let repaired = Repaired {
        impact,
        successors: 0,
        refused: Vec::new(),
    };
    if dry_run == DryRun::No && !leased.is_empty() {
        sqlx::query(RELEASE).bind(&leased).execute(&mut *tx).await?;
        let details =
            json!({"request": {"worker": worker}, "result": repaired, "event_ids": leased});
        super::action::record(operator, &mut tx, "release", leased.len(), details).await?;
        tx.commit().await?;
        notify_relays(&operator.db).await?;
    }
    Ok(repaired)
}

const SELECT_FAILED: &str = concat!(
    "SELECT delivery.event_id",
    selected!("delivery.published_at IS NULL AND delivery.failed_at IS NOT NULL"),
    "AND ($6::text IS NULL OR strpos(lower(delivery.last_error), lower($6)) > 0)"
);

/// Locks the failed events $1, and the later events of their aggregates.
///
/// The last `WHERE` checks each row again under its lock, because another operator may have
/// requeued the event since we read it, or a relay may have failed it. Every statement that locks
/// many deliveries does so in the order of their ids, so that no two of them deadlock.
const LOCK_FAILED_AND_SUCCESSORS: &str = "
WITH failed AS (
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence
    FROM outbox_deliveries
    WHERE event_id = ANY ($1)
      AND published_at IS NULL
      AND failed_at IS NOT NULL
), touched AS (
    SELECT event_id, true AS is_failed
    FROM failed
    UNION
    SELECT successor.event_id, false
    FROM failed
    JOIN outbox_deliveries successor
      ON successor.aggregate_type = failed.aggregate_type
     AND successor.aggregate_id = failed.aggregate_id
     AND successor.aggregate_sequence > failed.aggregate_sequence
    WHERE successor.published_at IS NULL
      AND successor.failed_at IS NULL
)
SELECT delivery.event_id, touched.is_failed
FROM outbox_deliveries delivery
JOIN touched USING (event_id)
WHERE delivery.published_at IS NULL
  AND (delivery.failed_at IS NOT NULL) = touched.is_failed
ORDER BY delivery.event_id
FOR UPDATE OF delivery";

/// Attempts start at 0 because the operator has repaired the cause.
const REQUEUE: &str = "
UPDATE outbox_deliveries
SET failed_at = NULL, attempts = 0, retries = 0, next_attempt_at = now()
WHERE event_id = ANY ($1)";

const MAKE_DUE: &str = "
UPDATE outbox_deliveries
SET next_attempt_at = now()
WHERE event_id = ANY ($1)
  AND next_attempt_at > now()";

const LOCK_LEASED: &str = "
SELECT event_id
FROM outbox_deliveries
WHERE published_at IS NULL
  AND locked_by = $1
ORDER BY event_id
FOR UPDATE";

const RELEASE: &str = "
UPDATE outbox_deliveries
SET locked_by = NULL, lease_id = NULL, lock_until = NULL
WHERE event_id = ANY ($1)";
