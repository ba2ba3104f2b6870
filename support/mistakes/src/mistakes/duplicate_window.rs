//! Leaves duplicates to the broker: it drops a message id that it knows, and confirms each
//! acknowledgement.

use anyhow::Result;

use crate::process::Process;
use crate::shop::charge;

pub async fn consume(process: &Process) -> Result<()> {
    let mut events = process.subscribe().await?;
    loop {
        let (event, message) = events.next().await?;
        let mut tx = process.db.begin().await?;
        charge(&mut tx, event.order_id, &event.status).await?;
        tx.commit().await?;
        message.double_ack().await?;
    }
}
