//! Checkpoints record up to which stream sequence a stream and this database are known to be
//! consistent, so that a check has to read only the messages after that.
//!
//! The checkpoints are rows of `stream_checkpoints`, in the database that they describe. A restore
//! therefore takes them back together with the data, and they stay true.
//!
//! The stream can lose data too, and a sequence alone would not show that:
//!
//! 1. A check records checkpoint 100.
//! 2. The broker loses everything after message 90, and new messages take the sequences 91 to 110.
//! 3. The check goes on after 100, and never looks at the new messages 91 to 100.
//!
//! So a checkpoint also holds the time at which the broker stored its message. If message 100 now
//! has another time, the checkpoint is invalid, and an older one takes its place.

use async_nats::jetstream::stream::{Info, State};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgPool, Postgres, Row};
use time::OffsetDateTime;

use super::check::ReconcileError;
use crate::db::{Timestamp, with_db_timeout};
use crate::nats::broker::Broker;

/// The checkpoints of one reader of one stream.
pub(super) struct Checkpoints {
    pub db: PgPool,
    pub broker: Broker,
    /// The name of the durable consumer, or an empty string for the check of the service's own
    /// outbox.
    pub reader: String,
    pub stream: String,
}

#[derive(Debug, FromRow)]
pub(super) struct Checkpoint {
    /// A stream sequence. 0 means that the reader has not passed any message yet.
    #[sqlx(try_from = "i64")]
    pub sequence: u64,
    pub recorded_at: Timestamp,
    /// The database epoch in which the checkpoint was recorded.
    pub epoch: String,
    /// When the broker stored the message at `sequence`; `None` if the stream had no such message
    /// when the checkpoint was recorded.
    stored_at: Option<Timestamp>,
}

impl Checkpoint {
    /// Returns true if the checkpoint's message was stored at `time`.
    fn is_stored_at(&self, time: OffsetDateTime) -> bool {
        // The broker reports nanoseconds, but PostgreSQL keeps only microseconds.
        self.stored_at
            .is_some_and(|Timestamp(then)| (time - then).whole_microseconds() == 0)
    }
}

impl Checkpoints {
    /// Returns the last checkpoint that still matches the stream. Later checkpoints belong to
    /// messages that the stream has lost, and are deleted.
    ///
    /// Also returns the state of the stream, which is read after the checkpoint. In the other
    /// order, another instance could record checkpoint 101 after we have read that the stream ends
    /// at 100, and the stream would seem to have lost a message.
    pub async fn last_valid(&self) -> Result<(Option<Checkpoint>, Info), ReconcileError> {
        loop {
            let row = with_db_timeout(self.query(LAST).fetch_optional(&self.db)).await?;
            let info = self
                .broker
                .retry_on_reconnect(|| self.broker.stream(&self.stream))
                .await?
                .cached_info()
                .clone();
            match row.as_ref().map(Checkpoint::from_row).transpose()? {
                Some(last) if !self.is_valid(&last, &info.state).await? => {
                    // Every checkpoint beyond the end of the stream is invalid too, so delete them
                    // all at once.
                    let first_invalid = last.sequence.min(info.state.last_sequence + 1);
                    with_db_timeout(
                        self.query(DELETE_FROM)
                            .bind(first_invalid as i64)
                            .execute(&self.db),
                    )
                    .await?;
                }
                last => return Ok((last, info)),
            }
        }
    }

    async fn is_valid(
        &self,
        checkpoint: &Checkpoint,
        state: &State,
    ) -> Result<bool, ReconcileError> {
        // Checkpoint 0 has no message, and an expired message cannot be compared. Neither is a sign
        // of a loss.
        if checkpoint.sequence < state.first_sequence.max(1) {
            return Ok(true);
        }
        let Some(now) = self.stored_at(checkpoint.sequence).await? else {
            // A message that is missing from the middle of the stream was erased. That does no
            // harm, because no other message can take its sequence. But if the stream ends before
            // the checkpoint, it has lost the message.
            return Ok(checkpoint.sequence <= state.last_sequence);
        };
        Ok(checkpoint.is_stored_at(now))
    }

    /// Records a checkpoint at `sequence`. `database_epoch` is the epoch in which the caller has
    /// compared the database with the stream. If the epoch has changed since, nothing is recorded,
    /// because a restore may have removed what the caller has seen.
    pub async fn record(&self, sequence: u64, database_epoch: &str) -> Result<(), ReconcileError> {
        let stored_at = if sequence == 0 {
            None
        } else {
            self.stored_at(sequence).await?.map(Timestamp)
        };
        with_db_timeout(
            self.query(RECORD)
                .bind(sequence as i64)
                .bind(stored_at)
                .bind(database_epoch)
                .execute(&self.db),
        )
        .await?;
        Ok(())
    }

    /// Returns true if any checkpoint is from another epoch than `database_epoch`, which means that
    /// the database has restarted or was restored since. Checkpoint 0 does not count, because it is
    /// never deleted.
    pub async fn span_epochs(&self, database_epoch: &str) -> sqlx::Result<bool> {
        with_db_timeout(
            self.query(SPAN_EPOCHS)
                .bind(database_epoch)
                .fetch_one(&self.db),
        )
        .await?
        .try_get(0)
    }

    /// Returns when the broker stored the message at `sequence`, or `None` if the stream has no
    /// such message.
    async fn stored_at(&self, sequence: u64) -> Result<Option<OffsetDateTime>, ReconcileError> {
        Ok(self
            .broker
            .message_at(&self.stream, sequence)
            .await?
            .map(|message| message.stored_at))
    }

    /// Starts a query in which $1 is the reader and $2 is the stream.
    fn query(&self, sql: &'static str) -> Query<'_, Postgres, PgArguments> {
        sqlx::query(sql).bind(&self.reader).bind(&self.stream)
    }
}

const LAST: &str = "
    SELECT sequence, recorded_at, epoch, stored_at FROM stream_checkpoints
    WHERE reader = $1 AND stream = $2
    ORDER BY sequence DESC
    LIMIT 1";

/// $3 is the first sequence to delete.
const DELETE_FROM: &str =
    "DELETE FROM stream_checkpoints WHERE reader = $1 AND stream = $2 AND sequence >= $3";

/// $3 is the current database epoch.
const SPAN_EPOCHS: &str = "
    SELECT EXISTS (SELECT FROM stream_checkpoints WHERE reader = $1 AND stream = $2 AND sequence > 0 AND epoch <> $3)";

/// Inserts a checkpoint: $3 is its sequence, $4 the time at which its message was stored, and $5
/// the database epoch.
///
/// The statement also deletes earlier checkpoints that are more than a day old. The younger ones
/// stay, so that a broker that comes back with an older copy of the stream still matches one of
/// them. Checkpoint 0 always stays, because it matches any stream.
const RECORD: &str = "
    WITH expired AS (
        DELETE FROM stream_checkpoints
        WHERE reader = $1 AND stream = $2 AND sequence = ANY (ARRAY(
            SELECT sequence FROM stream_checkpoints
            WHERE reader = $1 AND stream = $2 AND sequence BETWEEN 1 AND $3 - 1
              AND recorded_at < now() - interval '1 day' AND database_epoch() = $5
            FOR UPDATE SKIP LOCKED
        ))
    )
    INSERT INTO stream_checkpoints (reader, stream, sequence, stored_at, epoch)
    SELECT $1, $2, $3, $4, $5
    WHERE database_epoch() = $5
    ON CONFLICT DO NOTHING";
