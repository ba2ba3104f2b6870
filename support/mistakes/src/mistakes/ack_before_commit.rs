//! Acknowledges a message as soon as it has arrived, so that the broker does not deliver it twice.

use anyhow::Result;

use crate::process::Process;
use crate::shop::charge;

pub async fn consume(process: &Process) -> Result<()> {
    let mut events = process.subscribe().await?;
    loop {
        let (event, message) = events.next().await?;
        message.ack().await?;
        let mut tx = process.db.begin().await?;
        charge(&mut tx, event.order_id, &event.status).await?;

        process
            .crash_point("before the commit", event.order_id)
            .await;

        tx.commit().await?;
    }
}
