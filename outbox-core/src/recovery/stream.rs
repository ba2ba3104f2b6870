//! Finds published events that the stream has lost, and *requeues* them: it removes their marks, so
//! that the relay publishes them again. Without this check:
//!
//! 1. The broker acknowledges messages 91 to 100, and the relay marks their events as published.
//! 2. The broker crashes before those messages are on its disk, and comes back with 1 to 90.
//! 3. The relay never looks at a marked event again, so a consumer that had not fetched the ten
//!    events never gets them.
//!
//! A crash or a restore takes the newest messages, so it is enough to look for the event with the
//! highest stream sequence, here 100. The check compares the event's id, because a new message may
//! have taken sequence 100 since. `relay::gate` explains why the relay must wait for this check.
//!
//! The check also reports a *purge*, in which the stream loses its oldest messages before they
//! expire. `holes` does the same for messages that are missing from the middle.

use std::time::Duration;

use async_nats::jetstream::stream::Stream;
use sqlx::PgPool;
use tokio::sync::Mutex;
use uuid::Uuid;

use super::check::{Check, ReconcileError, clear_stale_failures, while_connected};
use super::holes::HoleCheck;
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::{Timestamp, column, execute_indexed, interval, with_db_timeout};
use crate::nats::broker::BrokerError;
use crate::nats::settings;
use crate::nats::stream::{OutboxStream, max_age};
use crate::nats::wire::EVENT_ID;
use crate::relay::Relay;
use crate::relay::publish::PUBLISHING;
use crate::telemetry::{Health, error_chain};

/// Creates the service's stream and validates its settings. If this process has a relay, the check
/// also verifies that the stream still holds what was published.
#[derive(Debug)]
pub struct StreamCheck {
    db: PgPool,
    stream: OutboxStream,
    relay: Option<Relay>,
    holes: Mutex<HoleCheck>,
    health: Health,
    /// NATS does not answer a user who may not update the stream, so a process asks only once.
    has_asked_for_max_age: bool,
}

impl StreamCheck {
    /// Creates the check, and closes the gate of `relay` until the stream has been verified.
    pub fn new(db: PgPool, stream: OutboxStream, relay: Option<Relay>) -> Self {
        relay.iter().for_each(|relay| relay.publisher.gate.guard());
        Self {
            db,
            stream,
            relay,
            holes: Mutex::default(),
            health: Health::default(),
            has_asked_for_max_age: false,
        }
    }

    /// Makes the check warn in `health` while the stream differs from its settings.
    pub(crate) fn with_health(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// Raises the stream's `max_age` to the setting, and warns of any difference that remains.
    async fn follow_settings(&mut self, mut stream: Stream) -> Result<(), ReconcileError> {
        let Some(wanted) = &self.stream.config else {
            return Ok(());
        };
        if wanted.has_chosen_age()
            && max_age(&stream) < wanted.max_age
            && !self.has_asked_for_max_age
        {
            let (broker, name) = (self.stream.broker(), &self.stream.spec().name);
            // This stores what has expired under the old age, which would otherwise look purged.
            report_purge(&self.db, &stream).await?;
            if let Err(error) = settings::raise_max_age(broker, name, wanted.max_age).await {
                tracing::info!(
                    error = error_chain(&error),
                    "cannot raise the stream's max_age"
                );
            }
            self.has_asked_for_max_age = true;
            stream = broker.stream(name).await?;
        }
        let warning = settings::difference(&stream, wanted);
        self.health.set_warning("stream", warning.as_deref());
        Ok(())
    }

    /// Requeues the events that the stream has lost, reports a purge, opens the relay's gate, and
    /// then reports holes. Does nothing without a relay.
    pub async fn verify(&self) -> Result<(), ReconcileError> {
        let Some(relay) = &self.relay else {
            return Ok(());
        };
        let db = &self.db;
        let name = &self.stream.spec().name;
        let connection = self.stream.broker().connections();
        let gate = relay.publisher.gate.state();
        // The gate is closed, so the stream may have lost messages whose acks some relay has not
        // marked yet. Such a mark must not arrive after we have looked.
        if gate.verified_on != Some(connection) {
            bump_stream_epoch(db).await?;
        }
        // Read the outbox first and the stream second. Other instances go on working meanwhile, so
        // in the other order the outbox could name a sequence beyond the end that we have read, and
        // that would look like a loss.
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
            // The stream has lost messages whose events retention had deleted, and new events will
            // reuse their sequences. If the watermark stayed at 100 while the stream ends at 90,
            // the events of the new messages 91 to 100 would seem to be deleted too.
            let lower =
                sqlx::query("UPDATE outbox_retention_watermark SET stream_sequence = $1").bind(end);
            with_db_timeout(lower.execute(db)).await?;
        }
        report_purge(db, &stream).await?;
        if is_truncated {
            with_db_timeout(sqlx::query(RESOLVE_TRUNCATION).execute(db)).await?;
        }
        relay.publisher.gate.open(gate, connection);
        // New messages cannot hide a hole, so the relay need not wait for this.
        let mut holes = self.holes.lock().await;
        holes.run_once(db, &stream, connection).await?;
        // If publishing failed here and another relay has published the events since, this instance
        // still reports the failure. So clear the failure once nothing is left to publish.
        let pending =
            sqlx::query("SELECT FROM outbox_deliveries WHERE published_at IS NULL LIMIT 1");
        Ok(clear_stale_failures(&relay.outbox, &[PUBLISHING, "marking"], pending).await?)
    }

    /// Returns true if the stream has this event at this sequence. A sequence before the beginning
    /// of the stream counts as contained, because that message has expired or was purged, and
    /// `report_purge` tells those two apart.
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
                // The message may have expired since `stream` was read, so ask again where the
                // stream begins.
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

    /// Requeues the first lost event and every event after it, and opens a `stream_truncated`
    /// incident. `lost` is the stream sequence of any event that is known to be lost.
    async fn requeue_lost(&self, stream: &Stream, mut lost: i64) -> Result<(), ReconcileError> {
        let db = &self.db;
        let info = stream.cached_info();
        let cutoff = bump_stream_epoch(db).await?;
        // A binary search for the first lost event. The stream has lost nothing up to `kept`, and
        // it has lost the event at `lost`.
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
        // Lost events that retention has deleted cannot be published again. They are older than the
        // first lost event that the outbox still has. So if even that event is older than the
        // stream's `max_age`, they would have expired by now, and need no incident.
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
        let broker = self.stream.broker().clone();
        while_connected(&broker, async {
            let result = self.stream.ensure().await;
            // The stream has a setting under which it could lose events, so stop the relay.
            if let (Err(BrokerError::Misconfigured(_)), Some(relay)) = (&result, &self.relay) {
                relay.publisher.gate.guard();
            }
            let stream = result?;
            self.verify().await?;
            self.follow_settings(stream).await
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

/// Returns the stream sequence and the id of the last published event at or before `sequence`. Two
/// events share a sequence if the stream has lost one and reused its sequence. The older one is
/// then returned, because that is the lost one.
pub(super) async fn last_published(
    db: &PgPool,
    sequence: i64,
) -> sqlx::Result<Option<(i64, Uuid)>> {
    let sql = "SELECT stream_sequence, event_id FROM outbox_deliveries WHERE stream_sequence <= $1
               ORDER BY stream_sequence DESC, published_at LIMIT 1";
    with_db_timeout(sqlx::query_as(sql).bind(sequence).fetch_optional(db)).await
}

/// Starts a new stream epoch. A relay can mark events only in the epoch of their claim, so the
/// events that any relay has in flight stay unmarked, and are published again.
///
/// Returns the *cutoff*: a time that no mark of an earlier epoch is later than, even if the clock
/// went back. It separates the marks that may be wrong from those that relays make during the
/// repair.
async fn bump_stream_epoch(db: &PgPool) -> sqlx::Result<Timestamp> {
    let sql = "UPDATE outbox_stream_epoch SET epoch = epoch + 1
               RETURNING greatest(clock_timestamp(), (SELECT max(published_at) FROM outbox_deliveries))";
    with_db_timeout(sqlx::query_scalar(sql).fetch_one(db)).await
}

/// Returns the highest stream sequence among the events that retention has deleted from the outbox.
pub async fn retention_watermark(db: &PgPool) -> sqlx::Result<i64> {
    with_db_timeout(
        sqlx::query_scalar("SELECT stream_sequence FROM outbox_retention_watermark").fetch_one(db),
    )
    .await
}

/// Returns the last stream sequence of the lost range, and how many seconds ago its first event was
/// published. $1 is the first lost sequence, and $2 is the cutoff. Returns no row if another
/// instance has already requeued the range.
const LOST_RANGE: &str = "
    SELECT (SELECT max(stream_sequence) FROM outbox_deliveries WHERE published_at <= $2),
           extract(epoch FROM now() - published_at)::float8
    FROM outbox_deliveries
    WHERE stream_sequence >= $1 AND published_at <= $2
    ORDER BY stream_sequence
    LIMIT 1";

/// Requeues the events with the stream sequences from `first` to `last` that were marked up to
/// `cutoff`, and returns their number. It works in batches, so that a large loss does not run into
/// the time limit of a statement.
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

/// Requeues those of `event_ids` that were marked up to `cutoff`, and returns their number. An
/// event with a later mark has already been published again, so it is left alone.
pub async fn republish(db: &PgPool, event_ids: &[Uuid], cutoff: Timestamp) -> sqlx::Result<u64> {
    let query = sqlx::query(REPUBLISH).bind(event_ids).bind(cutoff);
    let requeued = with_db_timeout(execute_indexed(db, query)).await?;
    Ok(requeued as u64)
}

/// $1 is the event ids, and $2 is the cutoff. The rows are locked in the order of their ids, so
/// that two instances that repair the same loss cannot deadlock.
///
/// `republished` becomes part of the message id. Without a new id, the broker could drop the new
/// message as a duplicate of the lost one.
const REPUBLISH: &str = "
    WITH locked AS (
        SELECT event_id FROM outbox_deliveries WHERE event_id = ANY ($1) AND published_at <= $2 ORDER BY event_id FOR UPDATE
    )
    UPDATE outbox_deliveries delivery
    SET published_at = NULL, stream_sequence = NULL, republished = republished + 1,
        attempts = 0, retries = 0, next_attempt_at = now()
    FROM locked
    WHERE delivery.event_id = locked.event_id";

/// Returns the retention watermark, and whether a `stream_truncated` incident is open.
const STATE: &str = "
    SELECT stream_sequence, EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'stream_truncated' AND resolved_at IS NULL)
    FROM outbox_retention_watermark";

/// Resolves the `stream_truncated` incident once the relay has published every requeued event.
const RESOLVE_TRUNCATION: &str = "
    UPDATE data_loss_incidents SET resolved_at = now()
    WHERE kind = 'stream_truncated' AND resolved_at IS NULL
      AND NOT EXISTS (SELECT FROM outbox_deliveries WHERE published_at IS NULL AND republished > 0)";

/// Opens a `stream_purged` incident if events have left the beginning of the stream before they
/// expired. They are not requeued, because the administrator may have had a reason for the purge.
/// An operator who wants them back runs `outboxctl republish`.
pub async fn report_purge(db: &PgPool, stream: &Stream) -> sqlx::Result<()> {
    let info = stream.cached_info();
    // The query judges the age of a message by its mark, but the mark can be younger: if the relay
    // publishes an event twice within the duplicate window, it marks the first message at the time
    // of the second. Without a margin, that message would seem to expire too early. The extra
    // minute covers the delay of the mark itself, and clock skew.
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

/// Stands in for the `max_age` of a stream that keeps its messages for ever. PostgreSQL could not
/// subtract `Duration::MAX` from the present time.
const CENTURY: Duration = Duration::from_hours(24 * 36_525);

/// Returns the range of a purge that no incident records yet, or no row. For example, the stream
/// keeps messages for seven days and begins at 501, but event 500 was published an hour ago.
///
/// $1 is the first sequence of the stream, $2 its `max_age`, $3 its name, and $4 the margin.
///
/// - `expired` stores the time before which messages have expired. If an administrator raises
///   `max_age` from one day to seven, the messages that expired yesterday would otherwise look
///   purged. It writes at most twice a minute, and the margin covers that delay.
/// - `unexpired` is the time after which a published event must still be in the stream.
/// - `recorded` is the purges that have an incident. An event belongs to one of them only if it was
///   published before that purge was noticed, because a recreated stream reuses sequences.
/// - `latest` is the last event before the beginning of the stream. If that event has expired, so
///   have all earlier ones, and nothing was purged.
/// - `oldest` is the first event that should not have expired. Concurrent batches are not marked in
///   the order of the stream, so it is the lowest sequence among the first 10,000 marks.
/// - `accepted` is the sequences of the resolved incidents that can cover an event since `oldest`.
/// - `earliest` is where the purge begins: at the first sequence since `oldest` that is not accepted.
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
    SELECT int8range(first_sequence, last_sequence, '[]') AS sequences, noticed_at, resolved_at FROM data_loss_incidents
    WHERE kind = 'stream_purged' AND stream = $3
), latest AS (
    SELECT stream_sequence, published_at FROM outbox_deliveries
    WHERE stream_sequence < $1
    ORDER BY stream_sequence DESC
    LIMIT 1
), oldest AS (
    SELECT min(stream_sequence) AS stream_sequence, min(published_at) AS published_at
    FROM (
        SELECT stream_sequence, published_at FROM outbox_deliveries
        WHERE published_at > (SELECT since FROM unexpired)
        ORDER BY published_at
        LIMIT 10000
    ) first_marks
), accepted AS (
    SELECT coalesce(range_agg(sequences), '{}') AS sequences FROM recorded
    WHERE resolved_at IS NOT NULL AND noticed_at >= (SELECT published_at FROM oldest)
), earliest AS (
    SELECT lower(int8multirange(int8range((SELECT stream_sequence FROM oldest), NULL)) - sequences) AS stream_sequence
    FROM accepted
)
SELECT last_sequence - first_sequence + 1 AS events, first_sequence, last_sequence
FROM latest
CROSS JOIN LATERAL (
    SELECT least((SELECT stream_sequence FROM earliest), latest.stream_sequence) AS first_sequence,
           latest.stream_sequence AS last_sequence
) purge
WHERE latest.published_at > (SELECT since FROM unexpired)
  AND NOT EXISTS (
      SELECT FROM recorded
      WHERE sequences @> latest.stream_sequence AND noticed_at >= latest.published_at
  )";
