//! A broker that forgets: its store saved and brought back later, or emptied, and what an
//! administrator can take away.

use std::path::{Path, PathBuf};
use std::process::Command;

use async_nats::jetstream::response::Response;
use serde_json::{Value, json};

use crate::find::run;
use crate::nats::Nats;
use crate::place::give_to_server;

/// What a broker had stored at one moment. Gone with its broker.
#[derive(Debug, Clone)]
pub struct StoreCopy(PathBuf);

impl Nats {
    /// Stops it in good order, copies its store, and starts it again.
    pub async fn save_store(&self) -> anyhow::Result<StoreCopy> {
        let copy = self.folder()?.join(format!("store-{}", uuid::Uuid::now_v7().simple()));
        self.stop().await?;
        copy_folder(&self.store()?, &copy).await?;
        self.start_again().await?;
        Ok(StoreCopy(copy))
    }

    /// Crashes it, puts an older copy into the place of its store, and starts it again: what it stored
    /// since is lost.
    pub async fn restore_store(&self, copy: &StoreCopy) -> anyhow::Result<()> {
        self.stop_at_once().await?;
        std::fs::remove_dir_all(self.store()?)?;
        copy_folder(&copy.0, &self.store()?).await?;
        self.start_again().await
    }

    /// Crashes it, removes all that it stored, and starts it again.
    pub async fn empty_store(&self) -> anyhow::Result<()> {
        self.stop_at_once().await?;
        std::fs::remove_dir_all(self.store()?)?;
        std::fs::create_dir(self.store()?)?;
        give_to_server(&self.store()?)?;
        self.start_again().await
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

    fn store(&self) -> anyhow::Result<PathBuf> {
        Ok(self.folder()?.join(crate::nats::STORE))
    }
}

async fn copy_folder(from: &Path, to: &Path) -> anyhow::Result<()> {
    let mut copy = Command::new("cp");
    // With owners and permissions: the server must be able to write what root copies.
    copy.arg("-Rp").arg(from).arg(to);
    run(copy).await.map(drop)
}
