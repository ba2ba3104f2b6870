//! A minimal producer, relay and consumer. Each mistake replaces one of them.

use std::time::Duration;

use anyhow::Result;
use tokio::time::sleep;

use super::process::{Event, Process};
use super::shop::{charge, save};

pub const POLL_INTERVAL: Duration = Duration::from_millis(20);

/// Stores the change of an order and its event in one transaction.
pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let event = Event::new(order, status);
    let mut tx = process.db.begin().await?;
    save(&mut tx, order, status).await?;
    sqlx::query("INSERT INTO outbox (event_id, order_id, status) VALUES ($1, $2, $3)")
        .bind(event.event_id)
        .bind(order)
        .bind(status)
        .execute(&mut *tx)
        .await?;
    tx.commit().await?;
    Ok(())
}

/// One relay: publishes each event, and marks it after the ack.
pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let unsent =
            "SELECT event_id, order_id, status FROM outbox WHERE NOT sent ORDER BY id LIMIT 100";
        let events: Vec<Event> = sqlx::query_as(unsent).fetch_all(&process.db).await?;
        for event in events {
            process.publish(&event).await?;
            let mark = sqlx::query("UPDATE outbox SET sent = true WHERE event_id = $1")
                .bind(&event.event_id);
            mark.execute(&process.db).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}

/// Charges the customer once for each event id, and acknowledges after the commit.
pub async fn consume(process: &Process) -> Result<()> {
    let mut events = process.subscribe().await?;
    loop {
        let (event, message) = events.next().await?;
        let mut tx = process.db.begin().await?;
        let record = sqlx::query("INSERT INTO inbox VALUES ($1) ON CONFLICT DO NOTHING")
            .bind(&event.event_id);
        if record.execute(&mut *tx).await?.rows_affected() == 1 {
            charge(&mut tx, event.order_id, &event.status).await?;
        }
        tx.commit().await?;
        message.ack().await?;
    }
}
