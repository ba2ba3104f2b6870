//! Finds events in the service's own stream that its outbox lacks.
//!
//! After a restore or a failover, the check backfills those events. The outbox's unique constraint
//! then protects their sequences, so their aggregates cannot change until a repairer, a handler or
//! an operator has made the lost changes again. At any other time such an event comes from another
//! database: see `shared`.

use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::jetstream::stream::State;
use futures::TryStreamExt;
use serde::de::IgnoredAny;
use sqlx::FromRow;
use sqlx::types::Json;
use tokio::time::{sleep, timeout};

use super::check::{Check, ReconcileError, scan, while_connected};
use super::checkpoint::Checkpoints;
use super::repair::Repairers;
use super::stream::{last_published, retention_watermark};
use crate::db::{Timestamp, column, interval, with_db_timeout};
use crate::event::{Envelope, StreamSpec, WireMessage};
use crate::nats::broker::BrokerError;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;
use crate::outbox::barrier::OpenFor;
use crate::recovery::incidents::{self, IncidentKind, LostRange};

/// Health component that fails while lost changes are unresolved.
const OUTBOX: &str = "outbox";

/// A network can deliver a message long after the lease of its relay has expired.
const MIN_SCAN_PERIOD: Duration = Duration::from_secs(60);

/// The time for relays to mark what the stream has just acknowledged. Only messages without a mark
/// are read.
const MARK_DELAY: Duration = Duration::from_millis(500);

/// In a new epoch, requests wait this long for a broker that is connected and does not respond, such
/// as a cluster without a quorum. It is less than a transaction waits for the write barrier.
const BROKER_TIMEOUT: Duration = Duration::from_secs(2);

/// In a new epoch, requests wait this long for the repairers. A failover loses few rows, so no
/// request for a change finds its row missing. A large repair goes on behind the open barrier.
const REPAIR_HEAD_START: Duration = Duration::from_secs(1);

/// Compares the outbox with its stream.
pub struct OutboxCheck {
    outbox: Outbox,
    spec: StreamSpec,
    checkpoints: Checkpoints,
    lease: Duration,
    repairers: Repairers,
}

/// The first complete comparison in the current epoch. The database stores it, so that a process
/// that starts later does not suspect a restore again.
#[derive(Debug, FromRow)]
struct FirstComparison {
    compared_at: Timestamp,
    /// A relay may still publish an event that it claimed before the restore, so the scan goes on
    /// until the relay's lease has expired.
    is_scanning: bool,
}

impl OutboxCheck {
    /// Closes the write barrier of `outbox` for epochs that are not reconciled. `lease` is that of
    /// the outbox's relays.
    pub fn new(outbox: Outbox, stream: &OutboxStream, lease: Duration) -> Self {
        outbox.barrier.close();
        let spec = stream.spec().clone();
        let checkpoints = Checkpoints {
            db: outbox.db.clone(),
            broker: stream.broker().clone(),
            reader: String::new(),
            stream: spec.name.clone(),
        };
        Self {
            repairers: Repairers::new(outbox.db.clone()),
            outbox,
            spec,
            checkpoints,
            lease,
        }
    }

    pub(crate) fn with_repairers(self, repairers: Repairers) -> Self {
        Self { repairers, ..self }
    }

    async fn first_comparison(
        &self,
        database_epoch: &str,
    ) -> sqlx::Result<Option<FirstComparison>> {
        let query = sqlx::query_as(FIRST_COMPARISON).bind(database_epoch);
        with_db_timeout(query.fetch_optional(&self.outbox.db)).await
    }

    /// The first pass in an epoch: backfills what the outbox has lost, and opens the write barrier.
    async fn reconcile(&self, database_epoch: &str) -> Result<(), ReconcileError> {
        let Checkpoints { broker, stream, .. } = &self.checkpoints;
        let may_be_restored = self.checkpoints.span_epochs(database_epoch).await?;
        let comparison = while_connected(broker, async {
            if timeout(BROKER_TIMEOUT, broker.message_at(stream, 1))
                .await
                .is_err()
            {
                self.open_without_broker(database_epoch).await?;
            }
            self.compare(database_epoch, None, may_be_restored).await
        });
        let result = comparison.await;
        if let Err(ReconcileError::Broker(_)) = result {
            self.open_without_broker(database_epoch).await?;
        }
        result?;
        let scan_period = if may_be_restored {
            MIN_SCAN_PERIOD.max(2 * self.lease)
        } else {
            Duration::ZERO
        };
        // `finish` continues the repair, and reports its failures.
        let _ = timeout(REPAIR_HEAD_START, self.repairers.run_once(&self.spec)).await;
        let record = sqlx::query(RECORD_FIRST_COMPARISON)
            .bind(database_epoch)
            .bind(interval(scan_period));
        with_db_timeout(record.execute(&self.outbox.db)).await?;
        Ok(self.open(database_epoch, OpenFor::Everybody).await?)
    }

    /// Accepting writes without the broker is what an outbox is for, and the comparison follows when
    /// the broker is back. Handlers wait longer if the broker is connected, because its next
    /// messages may be the ones whose effects were lost.
    async fn open_without_broker(&self, database_epoch: &str) -> sqlx::Result<()> {
        let may_get_messages = self.checkpoints.broker.is_connected();
        if may_get_messages && self.checkpoints.span_epochs(database_epoch).await? {
            self.open(database_epoch, OpenFor::Application).await
        } else {
            self.open(database_epoch, OpenFor::Everybody).await
        }
    }

    async fn open(&self, database_epoch: &str, writers: OpenFor) -> sqlx::Result<()> {
        self.outbox
            .barrier
            .open(&self.outbox.db, database_epoch, writers)
            .await
    }

    async fn compare(
        &self,
        database_epoch: &str,
        compared_at: Option<Timestamp>,
        may_be_restored: bool,
    ) -> Result<(), ReconcileError> {
        let (checkpoint, info) = match self.checkpoints.last_valid().await {
            Err(ReconcileError::Broker(BrokerError::NoStream(_))) => return Ok(()),
            result => result?,
        };
        let checkpoint = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let State {
            first_sequence,
            last_sequence,
            ..
        } = info.state;
        if compared_at.is_none() || may_be_restored {
            // What retention has deleted is not lost.
            let after = checkpoint.max(retention_watermark(&self.outbox.db).await? as u64);
            if compared_at.is_none() && may_be_restored {
                self.report_expired(after as i64, first_sequence as i64 - 1)
                    .await?;
            }
            self.backfill_range(first_sequence.max(after + 1)..=last_sequence, compared_at)
                .await?;
        }
        if last_sequence <= checkpoint {
            return Ok(());
        }
        if compared_at.is_some() {
            self.report_foreign_events(
                first_sequence.max(checkpoint + 1),
                last_sequence,
                database_epoch,
            )
            .await?;
        }
        self.checkpoints.record(last_sequence, database_epoch).await
    }

    /// A restore cannot have lost an event that was appended after `compared_at`.
    async fn backfill_range(
        &self,
        range: RangeInclusive<u64>,
        compared_at: Option<Timestamp>,
    ) -> Result<(), ReconcileError> {
        let Checkpoints { broker, stream, .. } = &self.checkpoints;
        let mut chunks = scan(broker, stream, range);
        let mut total = 0;
        while let Some(messages) = chunks.try_next().await? {
            let mut events = self.own_events(&messages);
            if let Some(Timestamp(compared_at)) = compared_at {
                events.retain(|(event, _)| event.appended_at() <= Some(compared_at));
            }
            total += with_db_timeout(self.backfill(&events, total)).await?;
        }
        Ok(())
    }

    /// Opens an incident if this range has events with the outbox's source that another database
    /// has appended.
    async fn report_foreign_events(
        &self,
        first: u64,
        last: u64,
        database_epoch: &str,
    ) -> Result<(), ReconcileError> {
        let Checkpoints {
            db, broker, stream, ..
        } = &self.checkpoints;
        sleep(MARK_DELAY).await;
        let unmarked = sqlx::query_scalar(UNMARKED)
            .bind(first as i64)
            .bind(last as i64)
            .fetch_all(db);
        let unmarked: Vec<i64> = with_db_timeout(unmarked).await?;
        let mut chunks = scan(broker, stream, unmarked.into_iter().map(i64::unsigned_abs));
        while let Some(messages) = chunks.try_next().await? {
            let events = self.own_events(&messages);
            let foreign = sqlx::query_as(FOREIGN)
                .bind(column(&events, |(event, _)| event.id))
                .bind(column(&events, |(_, stream_sequence)| *stream_sequence))
                .bind(stream)
                .bind(database_epoch)
                .fetch_optional(db);
            if let Some(foreign) = with_db_timeout(foreign).await? {
                with_db_timeout(incidents::open(
                    db,
                    IncidentKind::StreamShared,
                    stream,
                    None,
                    foreign,
                ))
                .await?;
                self.outbox.barrier.blocked.notify();
            }
        }
        Ok(())
    }

    /// The events that this outbox could have published, each with its stream sequence.
    ///
    /// A replay does not count. It leaves no mark, so nothing shows later that retention has
    /// deleted its event.
    fn own_events(&self, messages: &[WireMessage]) -> Vec<(Envelope, i64)> {
        messages
            .iter()
            .filter(|message| !message.is_replay())
            .filter_map(|message| Envelope::read(message).ok().zip(message.stream_sequence))
            .filter(|(event, _)| event.source == self.spec.source && is_storable(&event.payload))
            .collect()
    }

    /// Opens an incident if the restored outbox ends before the stream begins.
    async fn report_expired(&self, verified: i64, last_removed: i64) -> sqlx::Result<()> {
        let Checkpoints { db, stream, .. } = &self.checkpoints;
        let known = last_published(db, last_removed)
            .await?
            .map_or(0, |(sequence, _)| sequence)
            .max(verified);
        if known >= last_removed {
            return Ok(());
        }
        let lost = LostRange::new(known + 1, last_removed);
        with_db_timeout(incidents::open(
            db,
            IncidentKind::StreamUnrecoverable,
            stream,
            None,
            lost,
        ))
        .await
    }

    /// Returns how many of the events the outbox lacked.
    async fn backfill(&self, events: &[(Envelope, i64)], found_before: i64) -> sqlx::Result<i64> {
        let mut tx = self.outbox.db.begin().await?;
        let lost: Option<LostRange> = sqlx::query_as(BACKFILL)
            .bind(column(events, |(e, _)| e.id))
            .bind(column(events, |(e, _)| &e.aggregate.kind))
            .bind(column(events, |(e, _)| &e.aggregate.key))
            .bind(column(events, |(e, _)| e.sequence))
            .bind(column(events, |(e, _)| &e.event_type))
            .bind(column(events, |(e, _)| (e.version as i32).max(1)))
            .bind(column(events, |(e, _)| {
                String::from_utf8_lossy(&e.payload).into_owned()
            }))
            .bind(column(events, |(e, _)| Json(&e.context)))
            .bind(column(events, |(e, _)| e.appended_at().map(Timestamp)))
            .bind(column(events, |(_, stream_sequence)| *stream_sequence))
            .fetch_optional(&mut *tx)
            .await?;
        let Some(lost) = lost else { return Ok(0) };
        let total = LostRange {
            events: found_before + lost.events,
            ..lost
        };
        incidents::open(
            &mut *tx,
            IncidentKind::OutboxRolledBack,
            &self.checkpoints.stream,
            None,
            total,
        )
        .await?;
        tx.commit().await?;
        Ok(lost.events)
    }

    /// The end of each pass, which needs no broker: repairs rows, and reports those that remain.
    async fn finish(&self) -> sqlx::Result<()> {
        let Outbox { db, health, .. } = &self.outbox;
        let repaired = self.repairers.run_once(&self.spec).await?;

        let events: i64 =
            with_db_timeout(sqlx::query_scalar(COUNT_UNRESOLVED).fetch_one(db)).await?;
        let lost = format!(
            "the database has lost the changes of {events} events: see outboxctl incidents list"
        );
        match repaired {
            _ if events == 0 => health.recover(OUTBOX),
            Ok(()) => health.fail(OUTBOX, lost),
            Err(error) => health.fail(OUTBOX, format!("{lost}; {error}")),
        }
        Ok(())
    }
}

impl Check for OutboxCheck {
    fn component(&self) -> String {
        "reconciliation of the outbox".to_owned()
    }

    async fn run_once(&mut self, database_epoch: &str) -> Result<(), ReconcileError> {
        let result = match self.first_comparison(database_epoch).await? {
            None => self.reconcile(database_epoch).await,
            Some(first) => {
                // Another instance may have been first. This wakes the transactions that wait here.
                self.open(database_epoch, OpenFor::Everybody).await?;
                let comparison =
                    self.compare(database_epoch, Some(first.compared_at), first.is_scanning);
                while_connected(&self.checkpoints.broker, comparison).await
            }
        };
        self.finish().await?;
        result
    }

    async fn run_without_broker(&mut self, database_epoch: &str) -> sqlx::Result<()> {
        self.open_without_broker(database_epoch).await?;
        self.finish().await
    }
}

const FIRST_COMPARISON: &str = "
    SELECT compared_at, now() < scan_until AS is_scanning FROM outbox_reconciled_epoch WHERE compared_epoch = $1";

const RECORD_FIRST_COMPARISON: &str = "
    UPDATE outbox_reconciled_epoch SET compared_epoch = $1, compared_at = now(), scan_until = now() + $2
    WHERE compared_epoch IS DISTINCT FROM $1 AND database_epoch() = $1";

/// The sequences of a range that no delivery has: duplicates, replays, events in flight, and those
/// of other outboxes. The limit bounds the cost on a stream that several outboxes share.
const UNMARKED: &str = "
    SELECT generate_series($1::bigint, $2::bigint) AS sequence
    EXCEPT
    SELECT stream_sequence FROM outbox_deliveries WHERE stream_sequence BETWEEN $1 AND $2
    ORDER BY sequence
    LIMIT 1000";

/// The range of those events that the outbox lacks. Since they were read, retention may have
/// deleted some, another instance may have passed them so that an operator could erase them, or the
/// database may have been restored.
const FOREIGN: &str = "
    SELECT min(stream_sequence) AS first_sequence, max(stream_sequence) AS last_sequence, count(*) AS events
    FROM unnest($1::uuid[], $2::bigint[]) AS message (event_id, stream_sequence)
    WHERE (SELECT true FROM outbox_events event WHERE event.event_id = message.event_id) IS NULL
      AND stream_sequence > (SELECT stream_sequence FROM outbox_retention_watermark)
      AND stream_sequence > (SELECT coalesce(max(sequence), 0) FROM stream_checkpoints WHERE reader = '' AND stream = $3)
      AND database_epoch() = $4
    HAVING count(*) > 0";

/// An event whose sequence another one has taken since stays out, and its consumers report the
/// conflict.
///
/// A backfilled event counts as published when it was appended. With the time of the backfill, the
/// event would look purged when the stream lets its older message expire.
const BACKFILL: &str = "
    WITH missing AS (
        SELECT DISTINCT ON (event_id) *
        FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::text[], $6::int[], $7::text[], $8::jsonb[],
                    $9::timestamptz[], $10::bigint[])
            AS message (event_id, type, key, sequence, event_type, version, payload, headers, time, stream_sequence)
        WHERE NOT EXISTS (SELECT FROM outbox_events event WHERE event.event_id = message.event_id)
          -- Retention may have deleted the event since the scan began.
          AND stream_sequence > (SELECT stream_sequence FROM outbox_retention_watermark)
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
        SELECT event_id, type, key, sequence, created_at, created_at, stream_sequence FROM events JOIN missing USING (event_id)
    ), recovered AS (
        INSERT INTO recovered_events (event_id) SELECT event_id FROM events
        ON CONFLICT (event_id) DO UPDATE SET found_at = now(), resolved_at = NULL
    )
    SELECT min(stream_sequence) AS first_sequence, max(stream_sequence) AS last_sequence, count(*) AS events
    FROM missing
    HAVING count(*) > 0";

/// Resolves the incident once every lost change has been made again.
const COUNT_UNRESOLVED: &str = "
    WITH unresolved AS (
        SELECT count(*) FROM recovered_events WHERE resolved_at IS NULL
    ), resolved AS (
        UPDATE data_loss_incidents SET resolved_at = now()
        FROM unresolved
        WHERE kind = 'outbox_rolled_back' AND resolved_at IS NULL AND unresolved.count = 0
    )
    SELECT count FROM unresolved";

/// Returns true if PostgreSQL can store this payload as JSON, as it can every payload that came
/// from an outbox.
fn is_storable(payload: &[u8]) -> bool {
    // Not an escaped backslash before these characters.
    let has_nul = String::from_utf8_lossy(payload)
        .replace(r"\\", "")
        .contains(r"\u0000");
    !has_nul && serde_json::from_slice::<IgnoredAny>(payload).is_ok()
}
