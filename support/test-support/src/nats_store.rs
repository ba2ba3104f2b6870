//! A broker that forgets: its store saved and brought back later, or emptied, and what an
//! administrator can take away.

use async_nats::jetstream::response::Response;
use serde_json::{Value, json};

use crate::nats::Nats;

/// What a broker had stored at one moment. Gone with its broker.
#[derive(Debug, Clone)]
pub struct StoreCopy(String);

impl Nats {
    /// Stops it in good order, copies its store, and starts it again.
    pub async fn save_store(&self) -> anyhow::Result<StoreCopy> {
        let copy = format!("store-{}", uuid::Uuid::now_v7().simple());
        self.before_next_start(&format!("cp -Rp store {copy}")).await?;
        self.stop().await?;
        self.restart().await?;
        Ok(StoreCopy(copy))
    }

    /// Crashes it, puts an older copy into the place of its store, and starts it again: what it stored
    /// since is lost.
    pub async fn restore_store(&self, copy: &StoreCopy) -> anyhow::Result<()> {
        self.before_next_start(&format!("rm -r store; cp -Rp {} store", copy.0)).await?;
        self.kill().await?;
        self.restart().await
    }

    /// Crashes it, removes all that it stored, and starts it again.
    pub async fn empty_store(&self) -> anyhow::Result<()> {
        self.before_next_start("rm -r store").await?;
        self.kill().await?;
        self.restart().await
    }

    /// Deletes a stream with its durables.
    pub async fn delete_stream(&self, stream: &str) -> anyhow::Result<()> {
        self.jetstream().await?.delete_stream(stream).await?;
        Ok(())
    }

    /// Removes all messages of a stream; its sequence goes on.
    pub async fn purge_stream(&self, stream: &str) -> anyhow::Result<()> {
        self.jetstream().await?.get_stream(stream).await?.purge().await?;
        Ok(())
    }

    /// Deletes a durable of a stream.
    pub async fn delete_durable(&self, stream: &str, durable: &str) -> anyhow::Result<()> {
        self.jetstream().await?.delete_consumer_from_stream(durable, stream).await?;
        Ok(())
    }

    /// Makes a durable begin again with this message of its stream, backwards or forwards, under whoever
    /// is pulling from it. NATS 2.14 or newer.
    pub async fn reset_durable(&self, stream: &str, durable: &str, start_sequence: u64) -> anyhow::Result<()> {
        let (subject, body) = (format!("CONSUMER.RESET.{stream}.{durable}"), json!({"seq": start_sequence}));
        match self.jetstream().await?.request(subject, &body).await? {
            Response::<Value>::Ok(_) => Ok(()),
            Response::Err { error } => Err(error.into()),
        }
    }
}
