//! The positions up to which a stream and this database are known to agree: all SQL on `stream_positions`.

use async_nats::jetstream::stream;
use sqlx::{FromRow, PgPool};
use time::OffsetDateTime;

use super::RecallError;
use super::generation::Generation;
use crate::broker::Broker;
use crate::database::with_db_timeout;

/// The database knows everything that the stream holds up to here.
#[derive(Debug, Clone, FromRow)]
pub struct Position {
    pub sequence: i64,
    /// When the broker stored the message at this position; `None` if the stream no longer held it.
    pub stored_at: Option<OffsetDateTime>,
    /// The generation of the database that recorded the position.
    pub generation: Generation,
}

impl Position {
    /// Is this still the stream of which the position was recorded? A broker that lost the tail of a stream stores
    /// other messages there, at another time.
    async fn agrees_with(&self, broker: &Broker, stream: &stream::Info) -> Result<bool, RecallError> {
        let sequence = self.sequence as u64;
        // What the stream has removed by age cannot be compared, and cannot be read again either.
        if sequence < stream.state.first_sequence {
            return Ok(true);
        }
        // After a stream was recreated, thousands of positions may be like this.
        if sequence > stream.state.last_sequence {
            return Ok(false);
        }
        let message = broker.message_at(&stream.config.name, sequence).await?;
        let stored_at = message.map(|message| message.stored_at);
        // PostgreSQL keeps microseconds.
        let is_same = |(then, now): (OffsetDateTime, OffsetDateTime)| (now - then).whole_microseconds() == 0;
        Ok(self.stored_at.zip(stored_at).is_some_and(is_same))
    }
}

/// The recorded positions of a stream, the last one first.
pub async fn recorded(db: &PgPool, reader: &str, stream: &str) -> Result<Vec<Position>, sqlx::Error> {
    with_db_timeout(sqlx::query_as(POSITIONS).bind(reader).bind(stream).fetch_all(db)).await
}

const POSITIONS: &str = "
SELECT sequence, stored_at, generation FROM stream_positions
WHERE reader = $1 AND stream = $2
ORDER BY sequence DESC";

/// The first of these positions that still agrees with the stream.
pub async fn last_agreed(
    positions: Vec<Position>,
    broker: &Broker,
    stream: &stream::Info,
) -> Result<Option<Position>, RecallError> {
    for position in positions {
        if position.sequence == 0 || position.agrees_with(broker, stream).await? {
            return Ok(Some(position));
        }
    }
    Ok(None)
}

/// Records that stream and database agree up to `sequence`, unless the database is of another generation by now: what
/// the position rests on may then be forgotten.
pub async fn record(
    db: &PgPool,
    broker: &Broker,
    reader: &str,
    stream: &str,
    sequence: u64,
    generation: &Generation,
) -> Result<(), RecallError> {
    // Position 0 is before every message.
    let message = if sequence == 0 { None } else { broker.message_at(stream, sequence).await? };
    let recording = sqlx::query(RECORD)
        .bind(reader)
        .bind(stream)
        .bind(sequence as i64)
        .bind(message.map(|message| message.stored_at))
        .bind(generation);
    with_db_timeout(recording.execute(db)).await?;
    Ok(())
}

/// old: a position is of use while a broker may come back with an older stream, and one day of them is enough.
/// SKIP LOCKED, because other instances remove the same rows.
const RECORD: &str = "
WITH old AS (
    DELETE FROM stream_positions
    WHERE reader = $1 AND stream = $2 AND sequence = ANY (ARRAY(
        SELECT sequence FROM stream_positions
        WHERE reader = $1 AND stream = $2 AND sequence BETWEEN 1 AND $3 - 1
          AND recorded_at < now() - interval '1 day' AND database_generation() = $5
        FOR UPDATE SKIP LOCKED
    ))
)
INSERT INTO stream_positions (reader, stream, sequence, stored_at, generation)
SELECT $1, $2, $3, $4, $5
WHERE database_generation() = $5
ON CONFLICT (reader, stream, sequence) DO UPDATE
SET stored_at = excluded.stored_at, generation = excluded.generation, recorded_at = now()";
