//! Takes each event once, in the order in which the messages come.

use anyhow::Result;

use crate::process::Process;
use crate::shop::charge;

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

        process
            .crash_point("before the commit", event.order_id)
            .await;

        tx.commit().await?;
        message.ack().await?;
    }
}
