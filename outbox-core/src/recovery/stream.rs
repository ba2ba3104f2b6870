//! Finds published events that the stream has lost, and requeues them.
//!
//! A stream loses its newest messages first, so the event at the high watermark shows whether it
//! lost any. The check compares the message and not only its sequence, because others may have
//! taken the sequence since.

use std::time::Duration;

use async_nats::jetstream::stream::Stream;
use sqlx::PgPool;
use uuid::Uuid;

use super::check::{Check, ReconcileError, clear_stale_failures, while_connected};
use crate::db::{Timestamp, column, execute_indexed, interval, with_db_timeout};
use crate::nats::broker::BrokerError;
use crate::nats::stream::{OutboxStream, max_age};
use crate::nats::wire::EVENT_ID;
use crate::recovery::incidents::{self, IncidentKind, LostRange};
use crate::relay::Relay;
use crate::relay::publish::PUBLISHING;

/// Creates the service's stream, validates its settings, and verifies its contents for a relay.
pub struct StreamCheck {
    db: PgPool,
    stream: OutboxStream,
    relay: Option<Relay>,
}

impl StreamCheck {
    /// Stops `relay` until the check has run.
    pub fn new(db: PgPool, stream: OutboxStream, relay: Option<Relay>) -> Self {
        relay.iter().for_each(|relay| relay.publisher.gate.guard());
        Self { db, stream, relay }
    }

    /// Verifies the contents of the stream, and opens the relay's gate.
    pub async fn verify(&self) -> Result<(), ReconcileError> {
        let Some(relay) = &self.relay else {
            return Ok(());
        };
        let db = &self.db;
        let name = &self.stream.spec().name;
        let connection = self.stream.broker().connections();
        let gate = relay.publisher.gate.state();
        // A new epoch voids the claims of all relays, whose acks may be for lost messages.
        if gate.verified_on != Some(connection) {
            bump_stream_epoch(db).await?;
        }
        // The outbox before the stream, which only grows meanwhile.
        let mut probes = vec![last_published(db, i64::MAX).await?];
        if gate.suspect > 0 {
            probes.push(last_published(db, gate.suspect).await?);
        }
        let (deleted, is_truncated): (i64, bool) =
            with_db_timeout(sqlx::query_as(STATE).fetch_one(db)).await?;
        let stream = self.stream.broker().stream(name).await?;
        for event in probes.into_iter().flatten() {
            if !self.contains(&stream, event).await? {
                self.requeue_lost(&stream, event.0).await?;
                break;
            }
        }
        let end = stream.cached_info().state.last_sequence as i64;
        if deleted > end {
            // New events take the sequences after the end.
            let lower =
                sqlx::query("UPDATE outbox_retention_watermark SET stream_sequence = $1").bind(end);
            with_db_timeout(lower.execute(db)).await?;
        }
        report_purge(db, &stream).await?;
        if is_truncated {
            with_db_timeout(sqlx::query(RESOLVE_TRUNCATION).execute(db)).await?;
        }
        relay.publisher.gate.open(gate, connection);
        let pending =
            sqlx::query("SELECT FROM outbox_deliveries WHERE published_at IS NULL LIMIT 1");
        Ok(clear_stale_failures(&relay.outbox, &[PUBLISHING, "marking"], pending).await?)
    }

    /// An expired or purged message counts as contained.
    async fn contains(
        &self,
        stream: &Stream,
        (sequence, event_id): (i64, Uuid),
    ) -> Result<bool, BrokerError> {
        let name = &self.stream.spec().name;
        if (sequence as u64) < stream.cached_info().state.first_sequence {
            return Ok(true);
        }
        Ok(
            match self
                .stream
                .broker()
                .message_at(name, sequence as u64)
                .await?
            {
                Some(stored) => stored.message.headers.get(EVENT_ID) == Some(&event_id.to_string()),
                // It may have expired just now.
                None => {
                    (sequence as u64)
                        < self
                            .stream
                            .broker()
                            .stream(name)
                            .await?
                            .cached_info()
                            .state
                            .first_sequence
                }
            },
        )
    }

    /// Finds the first lost event by a binary search below `lost`, and requeues every event from
    /// there on.
    async fn requeue_lost(&self, stream: &Stream, mut lost: i64) -> Result<(), ReconcileError> {
        let db = &self.db;
        let info = stream.cached_info();
        let cutoff = bump_stream_epoch(db).await?;
        let mut kept = info.state.first_sequence as i64 - 1;
        while kept + 1 < lost {
            let middle = kept.midpoint(lost);
            match last_published(db, middle).await? {
                Some(event) if event.0 > kept && !self.contains(stream, event).await? => {
                    lost = event.0
                }
                _ => kept = middle,
            }
        }
        let query = sqlx::query_as(LOST_RANGE).bind(lost).bind(cutoff);
        let Some((last, age_seconds)): Option<(i64, f64)> =
            with_db_timeout(query.fetch_optional(db)).await?
        else {
            return Ok(());
        };
        let open = |kind, first, last| {
            with_db_timeout(incidents::open(
                db,
                kind,
                &info.config.name,
                None,
                LostRange::new(first, last),
            ))
        };
        open(IncidentKind::StreamTruncated, lost, last).await?;
        // If the first retained event would have expired, so would those that retention has
        // deleted.
        let deleted = retention_watermark(db).await?;
        let end = info.state.last_sequence as i64;
        if deleted > end && age_seconds < max_age(stream).as_secs_f64() {
            open(IncidentKind::StreamUnrecoverable, end + 1, deleted).await?;
        }
        republish_range(db, lost, last, cutoff).await?;
        Ok(())
    }
}

impl Check for StreamCheck {
    fn component(&self) -> String {
        "stream".to_owned()
    }

    async fn run_once(&mut self, _database_epoch: &str) -> Result<(), ReconcileError> {
        while_connected(self.stream.broker(), async {
            let result = self.stream.ensure().await;
            if let (Err(BrokerError::Misconfigured(_)), Some(relay)) = (&result, &self.relay) {
                relay.publisher.gate.guard();
            }
            result?;
            self.verify().await
        })
        .await
    }

    async fn requested(&self) {
        match &self.relay {
            Some(relay) => relay.publisher.gate.closed.notified().await,
            None => std::future::pending().await,
        }
    }
}

/// The published event with the highest stream sequence up to `sequence`; the older one if two
/// share it.
pub(super) async fn last_published(
    db: &PgPool,
    sequence: i64,
) -> sqlx::Result<Option<(i64, Uuid)>> {
    let sql = "SELECT stream_sequence, event_id FROM outbox_deliveries WHERE stream_sequence <= $1
               ORDER BY stream_sequence DESC, published_at LIMIT 1";
    with_db_timeout(sqlx::query_as(sql).bind(sequence).fetch_optional(db)).await
}

/// Starts a new stream epoch. Returns a time after every mark of the old one, even if the clock
/// went back.
async fn bump_stream_epoch(db: &PgPool) -> sqlx::Result<Timestamp> {
    let sql = "UPDATE outbox_stream_epoch SET epoch = epoch + 1
               RETURNING greatest(clock_timestamp(), (SELECT max(published_at) FROM outbox_deliveries))";
    with_db_timeout(sqlx::query_scalar(sql).fetch_one(db)).await
}

/// The highest stream sequence that retention has deleted.
pub(crate) async fn retention_watermark(db: &PgPool) -> sqlx::Result<i64> {
    with_db_timeout(
        sqlx::query_scalar("SELECT stream_sequence FROM outbox_retention_watermark").fetch_one(db),
    )
    .await
}

/// The last sequence of the range that begins at $1, and the age of its first event.
const LOST_RANGE: &str = "
    SELECT (SELECT max(stream_sequence) FROM outbox_deliveries WHERE published_at <= $2),
           extract(epoch FROM now() - published_at)::float8
    FROM outbox_deliveries
    WHERE stream_sequence >= $1 AND published_at <= $2
    ORDER BY stream_sequence
    LIMIT 1";

/// Requeues the events of a range of the stream that were published up to `cutoff`, in batches.
/// Returns their number.
async fn republish_range(
    db: &PgPool,
    mut first: i64,
    last: i64,
    cutoff: Timestamp,
) -> sqlx::Result<u64> {
    let sql = "SELECT stream_sequence, event_id FROM outbox_deliveries
               WHERE stream_sequence BETWEEN $1 AND $2 AND published_at <= $3 ORDER BY stream_sequence LIMIT 10000";
    let mut total = 0;
    loop {
        let events: Vec<(i64, Uuid)> = with_db_timeout(
            sqlx::query_as(sql)
                .bind(first)
                .bind(last)
                .bind(cutoff)
                .fetch_all(db),
        )
        .await?;
        let Some((sequence, _)) = events.last() else {
            return Ok(total);
        };
        first = *sequence;
        total += republish(db, &column(&events, |event| event.1), cutoff).await?;
    }
}

/// Requeues those of these events that were published up to `cutoff`: a relay may have republished
/// others already.
pub(crate) async fn republish(
    db: &PgPool,
    event_ids: &[Uuid],
    cutoff: Timestamp,
) -> sqlx::Result<u64> {
    let query = sqlx::query(REPUBLISH).bind(event_ids).bind(cutoff);
    let requeued = with_db_timeout(execute_indexed(db, query)).await?;
    Ok(requeued as u64)
}

const REPUBLISH: &str = "
    WITH locked AS (
        SELECT event_id FROM outbox_deliveries WHERE event_id = ANY ($1) AND published_at <= $2 ORDER BY event_id FOR UPDATE
    )
    UPDATE outbox_deliveries delivery
    SET published_at = NULL, stream_sequence = NULL, republished = republished + 1,
        attempts = 0, retries = 0, next_attempt_at = now()
    FROM locked
    WHERE delivery.event_id = locked.event_id";

const STATE: &str = "
    SELECT stream_sequence, EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'stream_truncated' AND resolved_at IS NULL)
    FROM outbox_retention_watermark";

const RESOLVE_TRUNCATION: &str = "
    UPDATE data_loss_incidents SET resolved_at = now()
    WHERE kind = 'stream_truncated' AND resolved_at IS NULL
      AND NOT EXISTS (SELECT FROM outbox_deliveries WHERE published_at IS NULL AND republished > 0)";

/// Opens an incident if events left the stream before they expired. A purge is not undone, because
/// it may have had a reason.
pub(crate) async fn report_purge(db: &PgPool, stream: &Stream) -> sqlx::Result<()> {
    let info = stream.cached_info();
    // A repeated publish gets the ack of the first message, so a mark can be a duplicate window
    // younger than its message. The minute covers the mark itself and clock skew.
    let margin = info.config.duplicate_window + Duration::from_secs(60);
    let query = sqlx::query_as(PURGED)
        .bind(info.state.first_sequence as i64)
        .bind(interval(max_age(stream).min(CENTURY)))
        .bind(&info.config.name)
        .bind(interval(margin));
    let Some(lost) = with_db_timeout(query.fetch_optional(db)).await? else {
        return Ok(());
    };
    with_db_timeout(incidents::open(
        db,
        IncidentKind::StreamPurged,
        &info.config.name,
        None,
        lost,
    ))
    .await
}

/// A stream may keep messages for ever, and PostgreSQL has no time that long ago.
const CENTURY: Duration = Duration::from_hours(24 * 36_525);

/// expired: remembers what has expired under the current max_age. It writes twice a minute, which
/// the margin covers.
/// recorded: the purges that are known. An event is part of one if it was published before someone
/// noticed the purge.
/// latest: the last event before the stream's first one. If it had expired, all before it had.
/// earliest: the first event that is young enough, but behind the purges that an operator has
/// accepted.
const PURGED: &str = "
WITH expired AS (
    UPDATE outbox_retention_watermark SET expired_before = now() - $2
    WHERE only_row = (
        SELECT only_row FROM outbox_retention_watermark
        WHERE expired_before NOT BETWEEN now() - $2 - interval '30 seconds' AND now()
        FOR UPDATE SKIP LOCKED
    )
), unexpired AS (
    SELECT greatest(now() - $2, expired_before) + $4 AS since FROM outbox_retention_watermark
), recorded AS (
    SELECT last_sequence, noticed_at, resolved_at FROM data_loss_incidents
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
        (SELECT stream_sequence FROM outbox_deliveries WHERE published_at > (SELECT since FROM unexpired)
         ORDER BY published_at, stream_sequence LIMIT 1),
        (SELECT max(last_sequence) + 1 FROM recorded
         WHERE resolved_at IS NOT NULL AND last_sequence < latest.stream_sequence)
    )) AS stream_sequence
) earliest
WHERE latest.published_at > (SELECT since FROM unexpired)
  AND NOT EXISTS (
      SELECT FROM recorded
      WHERE last_sequence >= latest.stream_sequence AND noticed_at >= latest.published_at
  )";
