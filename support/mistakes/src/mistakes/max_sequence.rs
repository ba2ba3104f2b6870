//! Numbers the events of an order with MAX + 1, and makes the event id of order and number.

use anyhow::Result;

use crate::process::Process;
use crate::shop::save;

pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let mut tx = process.db.begin().await?;
    // `save` only inserts a row, so no lock makes a second request for this order wait.
    save(&mut tx, order, status).await?;
    let next: i64 =
        sqlx::query_scalar("SELECT coalesce(max(sequence), 0) + 1 FROM outbox WHERE order_id = $1")
            .bind(order)
            .fetch_one(&mut *tx)
            .await?;
    sqlx::query(
        "INSERT INTO outbox (event_id, order_id, sequence, status) VALUES ($1, $2, $3, $4)",
    )
    .bind(format!("order {order}, event {next}"))
    .bind(order)
    .bind(next)
    .bind(status)
    .execute(&mut *tx)
    .await?;
    tx.commit().await?;
    Ok(())
}
