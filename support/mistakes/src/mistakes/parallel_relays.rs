//! Two relays share the outbox with SKIP LOCKED, because the broker keeps the order of the messages
//! anyway.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let mut tx = process.db.begin().await?;
        let unsent = "SELECT event_id, order_id, status FROM outbox
                      WHERE NOT sent ORDER BY id LIMIT 10 FOR UPDATE SKIP LOCKED";
        let events: Vec<Event> = sqlx::query_as(unsent).fetch_all(&mut *tx).await?;
        for event in events {
            process.publish(&event).await?;
            let mark = sqlx::query("UPDATE outbox SET sent = true WHERE event_id = $1")
                .bind(&event.event_id);
            mark.execute(&mut *tx).await?;
        }
        tx.commit().await?;
        sleep(POLL_INTERVAL).await;
    }
}
