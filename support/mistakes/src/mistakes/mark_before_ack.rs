//! Marks the events as sent and then sends them, so that no two relays send the same event.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let take =
            "UPDATE outbox SET sent = true WHERE NOT sent RETURNING event_id, order_id, status";
        let events: Vec<Event> = sqlx::query_as(take).fetch_all(&process.db).await?;
        for event in events {
            if let Err(error) = process.publish(&event).await {
                tracing::error!(%error, event.event_id, "the event was not published");
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}
