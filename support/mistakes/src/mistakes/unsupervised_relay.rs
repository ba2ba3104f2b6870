//! Spawns a relay without supervising it.

use anyhow::Result;

use crate::plain;
use crate::process::Process;

pub async fn relay(process: &Process) -> Result<()> {
    // In main: tokio::spawn(relay(process)). The error ends the task, and the service lives on.
    if let Err(error) = plain::relay(process).await {
        tracing::error!(%error, "the relay ended");
    }
    std::future::pending().await
}
