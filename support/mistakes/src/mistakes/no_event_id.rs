//! Generates a message id for each publish, because the event has none.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let unsent = "SELECT id, order_id, status FROM outbox WHERE NOT sent ORDER BY id LIMIT 100";
        let rows: Vec<(i64, i64, String)> = sqlx::query_as(unsent).fetch_all(&process.db).await?;
        for (id, order, status) in rows {
            process.publish(&Event::new(order, &status)).await?;
            sqlx::query("UPDATE outbox SET sent = true WHERE id = $1")
                .bind(id)
                .execute(&process.db)
                .await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}
