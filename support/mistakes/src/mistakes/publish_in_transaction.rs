//! Publishes inside the transaction, so that the order is rolled back if the broker refuses its
//! event.

use anyhow::Result;

use crate::process::{Event, Process};
use crate::shop::save;

pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let mut tx = process.db.begin().await?;
    save(&mut tx, order, status).await?;
    process.publish(&Event::new(order, status)).await?;
    tx.commit().await?;
    Ok(())
}
