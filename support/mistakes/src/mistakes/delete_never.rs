//! Keeps every event for ever, and polls for those that are not sent. No index finds them, so each
//! poll reads the whole table.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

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
