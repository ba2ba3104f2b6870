//! Data loss in the broker: restores, purges and deletions.

use async_nats::jetstream::response::Response;
use serde_json::{Value, json};

use crate::nats::Nats;

/// A copy of a broker's store.
#[derive(Debug, Clone)]
pub struct StoreBackup(String);

impl Nats {
    /// Stops it gracefully, copies its store, and starts it again.
    pub async fn save_store(&self) -> anyhow::Result<StoreBackup> {
        let copy = format!("store-{}", uuid::Uuid::now_v7().simple());
        self.before_next_start(&format!("cp -Rp store {copy}"))
            .await?;
        self.stop().await?;
        self.restart().await?;
        Ok(StoreBackup(copy))
    }

    /// Kills the server and restarts it from the backup.
    pub async fn restore_store(&self, copy: &StoreBackup) -> anyhow::Result<()> {
        self.before_next_start(&format!("rm -r store; cp -Rp {} store", copy.0))
            .await?;
        self.kill().await?;
        self.restart().await
    }

    /// Kills the server and restarts it with an empty store.
    pub async fn empty_store(&self) -> anyhow::Result<()> {
        self.before_next_start("rm -r store").await?;
        self.kill().await?;
        self.restart().await
    }

    /// Moves the data of a stopped local server out of the way, and starts the server.
    pub async fn restart_without_data(&self) -> anyhow::Result<()> {
        self.before_next_start("mv store/jetstream store/jetstream.old")
            .await?;
        self.restart().await
    }

    /// Stops the server gracefully, changes one bit at nine tenths of the first file of `stream`, and
    /// starts the server again. The stream must have a second file, or it would lose its end.
    ///
    /// The bit is in the length of a record, which makes the broker drop the rest of the file. After
    /// a change anywhere else in a record, the broker skips that message and does not count it.
    pub async fn damage_first_file(&self, stream: &str) -> anyhow::Result<()> {
        // Each record begins with its length, in four bytes with the lowest first. Ours are below
        // 64 KiB. We change the highest byte, so that the record cannot fit into the file. With a
        // length that is only a little wrong, the broker reads on at the wrong place, and the bytes
        // that it happens to find there can make it list intact messages as deleted.
        const FIND_RECORD: &str = "{
            for (i = 1; i <= NF; i++) {
                if (position == start && start >= target) { print start + 3; exit }
                if (position == start) low = $i
                if (position++ == start + 1) start += low + 256 * $i
            }
        }";
        let find_offset = format!(
            "test -s 2.blk
             offset=$(od -An -v -tu1 1.blk | awk -v target=$(($(wc -c <1.blk) * 9 / 10)) '{FIND_RECORD}')"
        );
        self.change_bit(stream, &find_offset).await
    }

    /// Like [`Nats::damage_first_file`], but changes a bit in the first payload that has the JSON
    /// string `value`. The broker skips that one message, and neither counts it nor logs it.
    pub async fn damage_payload(&self, stream: &str, value: &str) -> anyhow::Result<()> {
        let find_offset = format!(
            r#"offset=$(LC_ALL=C tr -c ' -~' . <1.blk | awk '{{ print index($0, "\"{value}\"") }}')
               test $offset -gt 0"#
        );
        self.change_bit(stream, &find_offset).await
    }

    /// `find_offset` is a script that sets `$offset` to a position in the file `1.blk`.
    async fn change_bit(&self, stream: &str, find_offset: &str) -> anyhow::Result<()> {
        let script = format!(
            r#"cd store/jetstream/*/streams/{stream}/msgs
               {find_offset}
               byte=$(od -An -tu1 -j $offset -N 1 1.blk)
               printf "\\$(printf %o $((byte ^ 1)))" | dd of=1.blk bs=1 seek=$offset conv=notrunc"#
        );
        self.before_next_start(&script).await?;
        self.stop().await?;
        self.restart().await
    }

    /// Deletes a stream with its durables.
    pub async fn delete_stream(&self, stream: &str) -> anyhow::Result<()> {
        self.jetstream().await?.delete_stream(stream).await?;
        Ok(())
    }

    /// Removes all messages of a stream; its sequence goes on.
    pub async fn purge_stream(&self, stream: &str) -> anyhow::Result<()> {
        self.jetstream()
            .await?
            .get_stream(stream)
            .await?
            .purge()
            .await?;
        Ok(())
    }

    /// Deletes a durable of a stream.
    pub async fn delete_durable(&self, stream: &str, durable: &str) -> anyhow::Result<()> {
        self.jetstream()
            .await?
            .delete_consumer_from_stream(durable, stream)
            .await?;
        Ok(())
    }

    /// Moves a durable to `start_sequence`, even while it is in use. Requires NATS 2.14.
    pub async fn reset_durable(
        &self,
        stream: &str,
        durable: &str,
        start_sequence: u64,
    ) -> anyhow::Result<()> {
        let subject = format!("CONSUMER.RESET.{stream}.{durable}");
        let body = json!({"seq": start_sequence});
        match self.jetstream().await?.request(subject, &body).await? {
            Response::<Value>::Ok(_) => Ok(()),
            Response::Err { error } => Err(error.into()),
        }
    }
}
