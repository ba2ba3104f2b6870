//! Checkpoints: the stream sequences up to which a stream and this database are known to be
//! consistent.

use async_nats::jetstream::stream::{Info, State};
use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgPool, Postgres, Row};
use time::OffsetDateTime;

use super::check::ReconcileError;
use crate::db::{Timestamp, with_db_timeout};
use crate::nats::broker::{Broker, BrokerError};

/// The checkpoints of one reader of one stream.
pub(super) struct Checkpoints {
    pub db: PgPool,
    pub broker: Broker,
    pub reader: String,
    pub stream: String,
}

#[derive(Debug, FromRow)]
pub(super) struct Checkpoint {
    #[sqlx(try_from = "i64")]
    pub sequence: u64,
    pub recorded_at: Timestamp,
    stored_at: Option<Timestamp>,
    database_epoch: String,
}

impl Checkpoint {
    /// Returns true if its message is the one that the broker has stored at this time.
    fn is_stored_at(&self, time: OffsetDateTime) -> bool {
        // PostgreSQL keeps microseconds.
        self.stored_at
            .is_some_and(|Timestamp(then)| (time - then).whole_microseconds() == 0)
    }
}

impl Checkpoints {
    /// The last checkpoint that still matches the stream. It deletes later ones, which belong to
    /// messages that the stream lost.
    ///
    /// Also returns the state of the stream, read after the checkpoint so that it cannot be older.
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
        // An expired message cannot be compared.
        if checkpoint.sequence < state.first_sequence.max(1) {
            return Ok(true);
        }
        let Some(now) = self.stored_at(checkpoint.sequence).await? else {
            // Nor can an erased one. Unlike a truncation, erasing frees no sequence.
            return Ok(checkpoint.sequence <= state.last_sequence);
        };
        Ok(checkpoint.is_stored_at(now))
    }

    /// The epoch in which the last checkpoint was recorded, if the stream has that checkpoint's message.
    pub async fn epoch_of_last_match(&self) -> Result<Option<String>, ReconcileError> {
        let row = with_db_timeout(self.query(LAST).fetch_optional(&self.db)).await?;
        let last = row.as_ref().map(Checkpoint::from_row).transpose()?;
        let Some(last) = last.filter(|last| last.sequence > 0) else {
            return Ok(None);
        };
        match self.broker.stream(&self.stream).await {
            Err(BrokerError::NoStream(_)) => return Ok(None),
            result => result?,
        };
        let stored_at = self.stored_at(last.sequence).await?;
        Ok(stored_at
            .is_some_and(|time| last.is_stored_at(time))
            .then_some(last.database_epoch))
    }

    /// Records a checkpoint, unless the database epoch is no longer the one in which it was
    /// established.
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

    /// Returns true if a checkpoint of the last day is from another epoch, so that the database may
    /// have been restored.
    pub async fn span_epochs(&self, database_epoch: &str) -> sqlx::Result<bool> {
        with_db_timeout(
            self.query(SPAN_EPOCHS)
                .bind(database_epoch)
                .fetch_one(&self.db),
        )
        .await?
        .try_get(0)
    }

    async fn stored_at(&self, sequence: u64) -> Result<Option<OffsetDateTime>, ReconcileError> {
        Ok(self
            .broker
            .message_at(&self.stream, sequence)
            .await?
            .map(|message| message.stored_at))
    }

    fn query(&self, sql: &'static str) -> Query<'_, Postgres, PgArguments> {
        sqlx::query(sql).bind(&self.reader).bind(&self.stream)
    }
}

const LAST: &str = "
    SELECT sequence, recorded_at, stored_at, epoch AS database_epoch FROM stream_checkpoints
    WHERE reader = $1 AND stream = $2
    ORDER BY sequence DESC
    LIMIT 1";

const DELETE_FROM: &str =
    "DELETE FROM stream_checkpoints WHERE reader = $1 AND stream = $2 AND sequence >= $3";

const SPAN_EPOCHS: &str = "
    SELECT EXISTS (SELECT FROM stream_checkpoints WHERE reader = $1 AND stream = $2 AND sequence > 0 AND epoch <> $3)";

/// Keeps checkpoint 0, and one day of the others, for a broker that comes back with an older store.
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
