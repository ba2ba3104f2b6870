//! Deletes an event as soon as the broker has it, because it is then safe there.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let waiting = "SELECT event_id, order_id, status FROM outbox ORDER BY id LIMIT 100";
        let events: Vec<Event> = sqlx::query_as(waiting).fetch_all(&process.db).await?;
        for event in events {
            process.publish(&event).await?;
            let delete =
                sqlx::query("DELETE FROM outbox WHERE event_id = $1").bind(&event.event_id);
            delete.execute(&process.db).await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}
