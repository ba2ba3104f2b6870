//! The SQL that finds the events that the stream forgot, and makes them ready again.

use std::time::Duration;

use sqlx::{FromRow, PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::database::interval;
use crate::losses::Lost;

/// A published event, and where the stream acknowledged it.
#[derive(Debug, Clone, Copy, FromRow)]
pub(crate) struct Acknowledged {
    pub event_id: Uuid,
    pub stream_sequence: i64,
}

/// The published event with the highest stream sequence up to `sequence`. If the stream has given this sequence away
/// twice, the older event.
pub(crate) async fn last_acknowledged(db: &PgPool, sequence: i64) -> Result<Option<Acknowledged>, sqlx::Error> {
    sqlx::query_as(LAST_ACKNOWLEDGED).bind(sequence).fetch_optional(db).await
}

const LAST_ACKNOWLEDGED: &str = "
SELECT event_id, stream_sequence FROM outbox_deliveries
WHERE stream_sequence <= $1
ORDER BY stream_sequence DESC, published_at
LIMIT 1";

/// Begins a comparison, and returns when. From now on, no relay can mark an event that it claimed before.
pub(crate) async fn begin_comparison(db: &PgPool) -> Result<OffsetDateTime, sqlx::Error> {
    sqlx::query_scalar(BEGIN_COMPARISON).fetch_one(db).await
}

/// clock_timestamp(), because this statement may wait for marks that began after it. Events have a later time if the
/// database's clock has gone back since their publication.
const BEGIN_COMPARISON: &str = "
UPDATE outbox_comparisons SET number = number + 1
RETURNING greatest(clock_timestamp(), (SELECT max(published_at) FROM outbox_deliveries))";

/// The retained events that the stream forgot.
#[derive(Debug, FromRow)]
pub(crate) struct Forgotten {
    #[sqlx(flatten)]
    pub lost: Lost,
    age_seconds: f64,
}

impl Forgotten {
    /// Time since the first of them was published.
    pub fn age(&self) -> Duration {
        Duration::try_from_secs_f64(self.age_seconds).unwrap_or_default()
    }
}

/// Finds the events that the stream acknowledged at `first` or later, before the comparison began.
pub(crate) async fn find_forgotten(
    db: &PgPool,
    first: i64,
    begun: OffsetDateTime,
) -> Result<Option<Forgotten>, sqlx::Error> {
    sqlx::query_as(FIND_FORGOTTEN).bind(first).bind(begun).fetch_optional(db).await
}

/// Not the events that were marked since: another relay has published them again already.
/// events: the length of the range, because to count its rows would take too long after the loss of a large stream.
const FIND_FORGOTTEN: &str = "
SELECT last.stream_sequence - first.stream_sequence + 1 AS events,
       first.stream_sequence AS first_sequence, last.stream_sequence AS last_sequence,
       extract(epoch FROM now() - first.published_at)::float8 AS age_seconds
FROM (
    SELECT stream_sequence, published_at FROM outbox_deliveries
    WHERE stream_sequence >= $1 AND published_at <= $2
    ORDER BY stream_sequence
    LIMIT 1
) first, (
    SELECT stream_sequence FROM outbox_deliveries
    WHERE stream_sequence >= $1 AND published_at <= $2
    ORDER BY stream_sequence DESC
    LIMIT 1
) last";

/// The highest stream sequence of an event that retention removed; 0 before the first.
pub(crate) async fn removed(db: &PgPool) -> Result<i64, sqlx::Error> {
    sqlx::query_scalar("SELECT stream_sequence FROM outbox_removed").fetch_one(db).await
}

/// Lowers that sequence to `held`, the end of the stream, because the next events take the sequences after it. Returns the
/// sequence before, if it was higher.
pub(crate) async fn lower_removed(db: impl PgExecutor<'_>, held: i64) -> Result<Option<i64>, sqlx::Error> {
    sqlx::query_scalar(LOWER_REMOVED).bind(held).fetch_optional(db).await
}

const LOWER_REMOVED: &str = "
WITH before AS (
    SELECT stream_sequence FROM outbox_removed WHERE stream_sequence > $1 FOR UPDATE
)
UPDATE outbox_removed SET stream_sequence = $1
FROM before
RETURNING before.stream_sequence";

/// The first 10,000 of these events from `first` to `last`, so that no statement takes long, however much the stream forgot.
pub(crate) async fn next_forgotten(
    db: &PgPool,
    first: i64,
    last: i64,
    begun: OffsetDateTime,
) -> Result<Vec<Acknowledged>, sqlx::Error> {
    sqlx::query_as(NEXT_FORGOTTEN).bind(first).bind(last).bind(begun).fetch_all(db).await
}

const NEXT_FORGOTTEN: &str = "
SELECT event_id, stream_sequence FROM outbox_deliveries
WHERE stream_sequence BETWEEN $1 AND $2 AND published_at <= $3
ORDER BY stream_sequence
LIMIT 10000";

/// Makes those of these events ready again that were published before `begun`, by the database's clock. The relay
/// publishes them under new message ids, because the broker may still know the old ones. Returns how many they are.
pub async fn publish_again(db: &PgPool, event_ids: &[Uuid], begun: OffsetDateTime) -> Result<u64, sqlx::Error> {
    Ok(sqlx::query(PUBLISH_AGAIN).bind(event_ids).bind(begun).execute(db).await?.rows_affected())
}

/// mine: locks the deliveries in the order of their ids, as every statement of the relay does. Another relay may have
///   published an event again since `begun`: that one stays.
const PUBLISH_AGAIN: &str = "
WITH mine AS (
    SELECT event_id FROM outbox_deliveries
    WHERE event_id = ANY ($1) AND published_at <= $2
    ORDER BY event_id
    FOR UPDATE
)
UPDATE outbox_deliveries delivery
SET published_at = NULL, stream_sequence = NULL, republished = republished + 1, attempts = 0, next_attempt_at = now()
FROM mine
WHERE delivery.event_id = mine.event_id";

/// Whether an event that was made ready again still waits for its publication.
pub(crate) async fn any_waits(db: &PgPool) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar(ANY_WAITS).fetch_one(db).await
}

const ANY_WAITS: &str = "SELECT EXISTS (SELECT FROM outbox_deliveries WHERE published_at IS NULL AND republished > 0)";

/// The events that the stream no longer holds, because it begins at `first` now, although it acknowledged them within the
/// time `since`. `None` if the latest of them is older, or if an earlier purge is the reason.
pub(crate) async fn purged(
    db: &PgPool,
    stream: &str,
    first: i64,
    since: Duration,
) -> Result<Option<Lost>, sqlx::Error> {
    let purged = sqlx::query_as(PURGED).bind(first).bind(interval(since.min(CENTURY))).bind(stream);
    purged.fetch_optional(db).await
}

/// A stream may keep messages for ever, and PostgreSQL has no time that long ago.
const CENTURY: Duration = Duration::from_hours(24 * 36_525);

/// recorded: the purges that are known. An event is part of one if it was published before someone noticed the purge.
/// latest: the last event before the stream's first one. If it had expired, all before it had.
/// earliest: the first event that is young enough, but behind the purges that an operator has accepted.
/// events: the length of the range, as above.
const PURGED: &str = "
WITH recorded AS (
    SELECT last_sequence, noticed_at, resolved_at FROM store_losses
    WHERE kind = 'stream_purged' AND stream = $3
), latest AS (
    SELECT stream_sequence, published_at FROM outbox_deliveries
    WHERE stream_sequence < $1
    ORDER BY stream_sequence DESC
    LIMIT 1
)
SELECT latest.stream_sequence - earliest.stream_sequence + 1 AS events,
       earliest.stream_sequence AS first_sequence, latest.stream_sequence AS last_sequence
FROM latest
CROSS JOIN LATERAL (
    SELECT least(latest.stream_sequence, greatest(
        (SELECT stream_sequence FROM outbox_deliveries WHERE published_at > now() - $2
         ORDER BY published_at, stream_sequence LIMIT 1),
        (SELECT max(last_sequence) + 1 FROM recorded
         WHERE resolved_at IS NOT NULL AND last_sequence < latest.stream_sequence)
    )) AS stream_sequence
) earliest
WHERE latest.published_at > now() - $2
  AND NOT EXISTS (
      SELECT FROM recorded
      WHERE last_sequence >= latest.stream_sequence AND noticed_at >= latest.published_at
  )";
