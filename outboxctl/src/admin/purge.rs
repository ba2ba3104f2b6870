//! Removes old published events from the outbox, as retention does, but at an operator's command.

use std::time::Duration;

use outbox_core::db::interval;
use outbox_core::internal::shared::{BATCH_SIZE, DELETE_PUBLISHED};
use serde_json::json;
use tokio_util::sync::CancellationToken;

use super::error::OperatorError;
use super::impact::{Impact, count_selected, fetch_impact};
use super::operator::Operator;
use super::selection::{Selection, selected};

/// The events that `purge` would remove.
pub async fn purgeable(operator: &Operator, age: Duration) -> Result<Impact, OperatorError> {
    let all = Selection::default();
    let query = all.query(COUNT_PURGEABLE).bind(interval(age));
    Ok(fetch_impact(query, &mut *operator.db.acquire().await?).await?)
}

/// Removes events that were published longer than `age` ago, in small batches that block no writer.
/// Returns the number of removed events, also if `stop` ended it early.
///
/// # Errors
/// [`OperatorError::Database`]. The batches before the error are removed and in the audit log.
pub async fn purge(
    operator: &Operator,
    age: Duration,
    stop: &CancellationToken,
    mut progress: impl FnMut(u64),
) -> Result<u64, OperatorError> {
    let older_than = super::format_duration(age);
    let action = super::action::begin(
        operator,
        "purge",
        json!({"request": {"older_than": older_than}}),
    )
    .await?;
    let mut removed = 0;
    while !stop.is_cancelled() {
        let batch = sqlx::query(DELETE_PUBLISHED)
            .bind(interval(age))
            .bind(BATCH_SIZE)
            .execute(&operator.db)
            .await?
            .rows_affected();
        removed += batch;
        // Record up to which time we have purged, or `audit` would report these events as lost.
        let cutoff: String = sqlx::query_scalar(CUTOFF)
            .bind(interval(age))
            .fetch_one(&operator.db)
            .await?;
        action
            .advance(batch as usize, json!({"cutoff": cutoff}))
            .await?;
        progress(removed);
        if batch == 0 {
            action.end().await?;
            break;
        }
    }
    Ok(removed)
}

const COUNT_PURGEABLE: &str =
    count_selected!(selected!("delivery.published_at < now() - $6::interval"));

const CUTOFF: &str = "SELECT to_json(now() - $1::interval) #>> '{}'";
