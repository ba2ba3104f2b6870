//! Publishes the event first, so that none can be missing, and then commits the order.

use anyhow::Result;

use crate::process::{Event, Process};
use crate::shop::save;

pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let mut tx = process.db.begin().await?;
    save(&mut tx, order, status).await?;
    process.publish(&Event::new(order, status)).await?;

    process.crash_point("before the commit", order).await;

    tx.commit().await?;
    Ok(())
}
