//! Remembers the highest id that it has sent, and polls for higher ones.

use anyhow::Result;
use tokio::time::sleep;

use crate::plain::POLL_INTERVAL;
use crate::process::{Event, Process};

pub async fn relay(process: &Process) -> Result<()> {
    loop {
        let new = "SELECT id, event_id, order_id, status FROM outbox
                   WHERE id > (SELECT last_id FROM relay_position) ORDER BY id LIMIT 100";
        let rows: Vec<(i64, String, i64, String)> =
            sqlx::query_as(new).fetch_all(&process.db).await?;
        for (id, event_id, order_id, status) in rows {
            process
                .publish(&Event {
                    event_id,
                    order_id,
                    status,
                })
                .await?;
            sqlx::query("UPDATE relay_position SET last_id = $1")
                .bind(id)
                .execute(&process.db)
                .await?;
        }
        sleep(POLL_INTERVAL).await;
    }
}
