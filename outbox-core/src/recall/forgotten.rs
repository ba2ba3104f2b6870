//! The events that an outbox had forgotten and its stream still held: all SQL on `forgotten_events`.
//!
//! An event that is found goes back into the outbox as published. From then on the outbox's own constraints keep every
//! other event from its sequence. It stays open until the change that it reports is made again.

use sqlx::types::Json;
use sqlx::{FromRow, PgConnection, PgExecutor, PgPool};
use uuid::Uuid;

use crate::database::column;
use crate::event::{AggregateSequence, Envelope, derived_id_range, following_id};

/// Which of these events the outbox does not have.
pub async fn unknown_to_outbox(db: &PgPool, ids: &[Uuid]) -> Result<Vec<Uuid>, sqlx::Error> {
    sqlx::query_scalar(UNKNOWN).bind(ids).fetch_all(db).await
}

const UNKNOWN: &str = "
SELECT event_id FROM unnest($1::uuid[]) AS message (event_id)
WHERE NOT EXISTS (SELECT FROM outbox_events event WHERE event.event_id = message.event_id)";

/// Puts forgotten events back into the outbox. Returns how many. One whose sequence another event has taken since
/// stays out: its consumers report the conflict.
pub async fn adopt(db: &PgPool, events: &[(Envelope, i64)]) -> Result<u64, sqlx::Error> {
    let adopting = sqlx::query(ADOPT)
        .bind(column(events, |(e, _)| e.id))
        .bind(column(events, |(e, _)| e.aggregate_type.as_str()))
        .bind(column(events, |(e, _)| e.aggregate.id))
        .bind(column(events, |(e, _)| e.aggregate.sequence))
        .bind(column(events, |(e, _)| e.event_type.as_str()))
        .bind(column(events, |(e, _)| e.version as i32))
        .bind(column(events, |(e, _)| String::from_utf8_lossy(&e.payload).into_owned()))
        .bind(column(events, |(e, _)| Json(&e.context)))
        .bind(column(events, |(e, _)| e.appended_at()))
        .bind(column(events, |(_, stream_sequence)| *stream_sequence));
    Ok(adopting.execute(db).await?.rows_affected())
}

/// The time of the append stays the producer's, because consumers compare it. An event may come back that retention
/// or an operator had settled before: then it is open again.
const ADOPT: &str = "
WITH adopted AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                               event_type, event_version, payload, headers, created_at)
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence,
           event_type, event_version, payload::jsonb, headers, coalesce(created_at, now())
    FROM unnest($1::uuid[], $2::text[], $3::uuid[], $4::bigint[], $5::text[], $6::int[], $7::text[], $8::jsonb[],
                $9::timestamptz[])
         AS message (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                     event_type, event_version, payload, headers, created_at)
    ON CONFLICT DO NOTHING
    RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
), delivery AS (
    INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at,
                                   published_at, stream_sequence)
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, now(), stream_sequence
    FROM adopted JOIN unnest($1::uuid[], $10::bigint[]) AS message (event_id, stream_sequence) USING (event_id)
    ON CONFLICT DO NOTHING -- the stream may hold an event twice
)
INSERT INTO forgotten_events (event_id)
SELECT event_id FROM adopted
ON CONFLICT (event_id) DO UPDATE SET found_at = now(), settled_at = NULL";

/// How many forgotten events are still open.
pub async fn count_open(db: impl PgExecutor<'_>) -> Result<i64, sqlx::Error> {
    sqlx::query_scalar("SELECT count(*) FROM forgotten_events WHERE settled_at IS NULL").fetch_one(db).await
}

/// A consumer has made the change again that these events report. Returns how many of them were ever forgotten.
pub async fn settle(tx: &mut PgConnection, ids: &[Uuid]) -> Result<u64, sqlx::Error> {
    Ok(sqlx::query(SETTLE).bind(ids).execute(tx).await?.rows_affected())
}

const SETTLE: &str = "
UPDATE forgotten_events SET settled_at = coalesce(settled_at, now())
WHERE event_id = ANY ($1)";

/// Is there a forgotten event that follows from this one? Then this one took effect before, and what it changed is
/// lost together with the rows.
pub async fn has_effect_of(db: &PgPool, cause: &Envelope) -> Result<bool, sqlx::Error> {
    let (first, last) = derived_id_range(cause.id);
    let events: Vec<Following> = sqlx::query_as(FOLLOWING).bind(first).bind(last).fetch_all(db).await?;
    Ok(events.iter().any(|event| following_id(cause.id, &event.event_type, event.aggregate) == event.event_id))
}

const FOLLOWING: &str = "
SELECT event_id, event_type, aggregate_id, aggregate_sequence
FROM forgotten_events
JOIN outbox_events USING (event_id)
WHERE event_id BETWEEN $1 AND $2";

#[derive(FromRow)]
struct Following {
    event_id: Uuid,
    event_type: String,
    #[sqlx(flatten)]
    aggregate: AggregateSequence,
}
