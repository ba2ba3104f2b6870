//! Finds events in the service's own stream that a restore has removed from its outbox, and backfills them.
//!
//! The outbox's unique constraint then protects their sequences, and the write barrier stays closed until their changes are
//! repeated by a handler or resolved by an operator.

use std::time::{Duration, Instant};

use futures::TryStreamExt;
use serde::de::IgnoredAny;
use sqlx::types::Json;

use super::check::{Check, ReconcileError, scan, while_connected};
use super::checkpoint::Checkpoints;
use super::stream::{last_published, retention_watermark};
use crate::broker::BrokerError;
use crate::database::{column, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::incidents::{self, IncidentKind, LostRange};
use crate::outbox::Outbox;
use crate::stream::OutboxStream;

/// Health component that fails while lost changes are unresolved.
const OUTBOX: &str = "outbox";

/// A network can deliver a message long after the lease of its relay has expired.
const MIN_SCAN_PERIOD: Duration = Duration::from_secs(60);

/// Compares the outbox with its stream in each database epoch.
pub struct OutboxCheck {
    outbox: Outbox,
    source: String,
    checkpoints: Checkpoints,
    lease: Duration,
    reconciled_epoch: Option<String>,
    /// A relay may still publish an event that it claimed before the restore, so the scan goes on until its lease has expired.
    scan_until: Instant,
}

impl OutboxCheck {
    /// Closes the write barrier of `outbox` until the check has run. `lease` is that of the outbox's relays.
    pub fn new(outbox: Outbox, stream: &OutboxStream, lease: Duration) -> Self {
        outbox.barrier.close();
        let spec = stream.name().clone();
        let checkpoints = Checkpoints {
            db: outbox.db.clone(),
            broker: stream.broker().clone(),
            reader: String::new(),
            stream: spec.name,
        };
        Self { outbox, source: spec.source, checkpoints, lease, reconciled_epoch: None, scan_until: Instant::now() }
    }

    async fn compare(&self, epoch: &str, must_scan: bool) -> Result<(), ReconcileError> {
        let Checkpoints { db, broker, stream, .. } = &self.checkpoints;
        let (checkpoint, info) = match self.checkpoints.last_valid().await {
            Err(ReconcileError::Broker(BrokerError::NoStream(_))) => return Ok(()),
            result => result?,
        };
        let checkpoint = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        if must_scan {
            // What retention has deleted is not lost.
            let after = checkpoint.max(retention_watermark(db).await? as u64);
            if Instant::now() < self.scan_until {
                self.report_expired(after as i64, info.state.first_sequence as i64 - 1).await?;
            }
            let mut chunks = scan(broker, stream, info.state.first_sequence.max(after + 1)..=info.state.last_sequence);
            let mut total = 0;
            while let Some(messages) = chunks.try_next().await? {
                total += with_db_timeout(self.backfill(&messages, total)).await?;
            }
        }
        if info.state.last_sequence > checkpoint {
            self.checkpoints.record(info.state.last_sequence, epoch).await?;
        }
        Ok(())
    }

    /// Opens an incident if the restored outbox ends before the stream begins.
    async fn report_expired(&self, verified: i64, last_removed: i64) -> sqlx::Result<()> {
        let Checkpoints { db, stream, .. } = &self.checkpoints;
        let known = last_published(db, last_removed).await?.map_or(0, |(sequence, _)| sequence).max(verified);
        if known >= last_removed {
            return Ok(());
        }
        let lost = LostRange::new(known + 1, last_removed);
        with_db_timeout(incidents::open(db, IncidentKind::StreamUnrecoverable, stream, None, lost)).await
    }

    /// Returns how many of the messages the outbox lacked.
    async fn backfill(&self, messages: &[WireMessage], found_before: i64) -> sqlx::Result<i64> {
        let events = messages.iter().filter_map(|message| Envelope::read(message).ok().zip(message.stream_sequence));
        let events: Vec<_> =
            events.filter(|(event, _)| event.source == self.source && is_storable(&event.payload)).collect();
        let mut tx = self.outbox.db.begin().await?;
        let lost: Option<LostRange> = sqlx::query_as(BACKFILL)
            .bind(column(&events, |(e, _)| e.id))
            .bind(column(&events, |(e, _)| &e.aggregate.kind))
            .bind(column(&events, |(e, _)| &e.aggregate.key))
            .bind(column(&events, |(e, _)| e.sequence))
            .bind(column(&events, |(e, _)| &e.event_type))
            .bind(column(&events, |(e, _)| (e.version as i32).max(1)))
            .bind(column(&events, |(e, _)| String::from_utf8_lossy(&e.payload).into_owned()))
            .bind(column(&events, |(e, _)| Json(&e.context)))
            .bind(column(&events, |(e, _)| e.appended_at()))
            .bind(column(&events, |(_, stream_sequence)| *stream_sequence))
            .fetch_optional(&mut *tx)
            .await?;
        let Some(lost) = lost else { return Ok(0) };
        let total = LostRange { events: found_before + lost.events, ..lost };
        incidents::open(&mut *tx, IncidentKind::OutboxRolledBack, &self.checkpoints.stream, None, total).await?;
        tx.commit().await?;
        Ok(lost.events)
    }

    async fn report_unresolved(&self) -> sqlx::Result<()> {
        match with_db_timeout(sqlx::query_scalar::<_, i64>(COUNT_UNRESOLVED).fetch_one(&self.outbox.db)).await? {
            0 => self.outbox.health.recover(OUTBOX),
            events => self
                .outbox
                .health
                .fail(OUTBOX, format!("a restore lost the changes of {events} events: see outboxctl incidents list")),
        }
        Ok(())
    }
}

impl Check for OutboxCheck {
    fn component(&self) -> String {
        "reconciliation of the outbox".to_owned()
    }

    async fn run_once(&mut self, epoch: &str) -> Result<(), ReconcileError> {
        let is_new_epoch = self.reconciled_epoch.as_deref() != Some(epoch);
        let may_be_restored = is_new_epoch && self.checkpoints.span_epochs(epoch).await?;
        if may_be_restored {
            self.scan_until = Instant::now() + MIN_SCAN_PERIOD.max(2 * self.lease);
        }
        let broker = &self.checkpoints.broker;
        let result =
            while_connected(broker, self.compare(epoch, is_new_epoch || Instant::now() < self.scan_until)).await;
        // Accepting writes without the broker is what an outbox is for. The comparison follows when it is back.
        if result.is_ok() || !may_be_restored || !broker.is_connected() {
            self.outbox.barrier.open_for(epoch);
        }
        if result.is_ok() {
            self.reconciled_epoch = Some(epoch.to_owned());
        }
        self.report_unresolved().await?;
        result
    }
}

/// An event whose sequence another one has taken since stays out, and its consumers report the conflict.
const BACKFILL: &str = "
    WITH missing AS (
        SELECT DISTINCT ON (event_id) *
        FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::text[], $6::int[], $7::text[], $8::jsonb[],
                    $9::timestamptz[], $10::bigint[])
            AS message (event_id, type, key, sequence, event_type, version, payload, headers, time, stream_sequence)
        WHERE NOT EXISTS (SELECT FROM outbox_events event WHERE event.event_id = message.event_id)
    ), events AS (
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                                   event_type, event_version, payload, headers, created_at)
        SELECT event_id, type, key, sequence, event_type, version, payload::jsonb, headers, coalesce(time, now())
        FROM missing
        ON CONFLICT DO NOTHING
        RETURNING event_id, created_at
    ), deliveries AS (
        INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at,
                                       published_at, stream_sequence)
        SELECT event_id, type, key, sequence, created_at, now(), stream_sequence FROM events JOIN missing USING (event_id)
    ), recovered AS (
        INSERT INTO recovered_events (event_id) SELECT event_id FROM events
        ON CONFLICT (event_id) DO UPDATE SET found_at = now(), resolved_at = NULL
    )
    SELECT min(stream_sequence) AS first_sequence, max(stream_sequence) AS last_sequence, count(*) AS events
    FROM missing
    HAVING count(*) > 0";

/// Resolves the incident once handlers have repeated every change.
const COUNT_UNRESOLVED: &str = "
    WITH unresolved AS (
        SELECT count(*) FROM recovered_events WHERE resolved_at IS NULL
    ), resolved AS (
        UPDATE data_loss_incidents SET resolved_at = now()
        FROM unresolved
        WHERE kind = 'outbox_rolled_back' AND resolved_at IS NULL AND unresolved.count = 0
    )
    SELECT count FROM unresolved";

/// Returns true if PostgreSQL can store this payload as JSON, as it can every payload that came from an outbox.
fn is_storable(payload: &[u8]) -> bool {
    // Not an escaped backslash before these characters.
    let has_nul = String::from_utf8_lossy(payload).replace(r"\\", "").contains(r"\u0000");
    !has_nul && serde_json::from_slice::<IgnoredAny>(payload).is_ok()
}
