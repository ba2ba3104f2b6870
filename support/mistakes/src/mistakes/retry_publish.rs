//! Commits the order, then publishes its event, and tries again if that fails.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use crate::process::{Event, Process};
use crate::shop::save;

pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let mut tx = process.db.begin().await?;
    save(&mut tx, order, status).await?;
    tx.commit().await?;

    let event = Event::new(order, status);
    for attempt in 1..=3 {
        match process.publish(&event).await {
            Ok(()) => return Ok(()),
            Err(error) => tracing::warn!(%error, attempt, "the event was not published"),
        }
        sleep(attempt * Duration::from_millis(50)).await;
    }
    // The customer waits for a response, and the order is committed.
    tracing::error!(order, "gave up");
    Ok(())
}
