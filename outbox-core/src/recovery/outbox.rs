//! Finds events that the service's own stream has and its outbox lacks. Without this check:
//!
//! 1. Order 42 is cancelled, and the relay publishes that as its event 3.
//! 2. The database fails over to a standby that has not received the cancellation.
//! 3. Order 42 changes again and gets a second event 3, which consumers refuse as a conflict.
//!
//! So in each new database epoch, the check reads the stream from its last checkpoint, and
//! *backfills* the missing events: it copies them into the outbox, and notes them in
//! `recovered_events`. The outbox's unique constraint then protects their sequences, so order 42
//! cannot change until a repairer, a handler or an operator has made the lost change again.
//!
//! Within an epoch the outbox loses nothing, so an event that is missing then comes from another
//! database: see `shared`.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use futures::TryStreamExt;
use serde::de::IgnoredAny;
use sqlx::types::Json;
use tokio::time::sleep;

use super::check::{Check, ReconcileError, while_connected};
use super::checkpoint::Checkpoints;
use super::epoch::{Epoch, FirstComparison};
use super::repair::Repairers;
use super::stream::{last_published, retention_watermark};
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::{Timestamp, column, with_db_timeout};
use crate::event::{Envelope, StreamSpec, WireMessage};
use crate::nats::broker::BrokerError;
use crate::nats::scan::scan;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;

/// Health component that fails while lost changes are unresolved, or cannot be looked for.
const OUTBOX: &str = "outbox";

const WAITING_FOR_BROKER: &str = "the database may have been restored or have failed over, so changes \
                                  wait until the outbox is compared with its stream: check the broker";

/// After a possible restore, the check looks for lost events for at least this long, because a
/// network can deliver a message long after the lease of its relay has expired.
const MIN_SCAN_PERIOD: Duration = Duration::from_secs(60);

/// How long the check lets the relays mark what the stream has just stored. A message with a mark
/// is known to be ours, so the check need not fetch it.
const MARK_DELAY: Duration = Duration::from_millis(500);

/// Compares the outbox with its stream.
pub struct OutboxCheck {
    outbox: Outbox,
    spec: StreamSpec,
    checkpoints: Checkpoints,
    lease: Duration,
    repairers: Repairers,
}

impl fmt::Debug for OutboxCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("OutboxCheck")
            .field("stream", &self.spec)
            .finish_non_exhaustive()
    }
}

/// The part of the stream that the outbox has not been compared with.
struct Unchecked {
    checkpoint: u64,
    /// The first and the last message that the stream holds.
    first: u64,
    last: u64,
}

impl Unchecked {
    fn messages(&self) -> RangeInclusive<u64> {
        self.first.max(self.checkpoint + 1)..=self.last
    }
}

impl OutboxCheck {
    /// Returns the check of `outbox`, whose relays claim events for the time `lease`.
    pub fn new(outbox: Outbox, stream: &OutboxStream, lease: Duration) -> Self {
        let spec = stream.spec().clone();
        let checkpoints = Checkpoints {
            db: outbox.db.clone(),
            broker: stream.broker().clone(),
            reader: String::new(),
            stream: spec.name.clone(),
        };
        Self {
            repairers: Repairers::new(&outbox),
            outbox,
            spec,
            checkpoints,
            lease,
        }
    }

    pub(crate) fn with_repairers(self, repairers: Repairers) -> Self {
        Self { repairers, ..self }
    }

    fn epoch<'a>(&'a self, name: &'a str) -> Epoch<'a> {
        let db = &self.outbox.db;
        Epoch { db, name }
    }

    /// The first pass in an epoch, which backfills everything that the outbox has lost.
    async fn compare_first(&self, epoch: &Epoch<'_>) -> Result<(), ReconcileError> {
        let may_be_restored = self.checkpoints.span_epochs(epoch.name).await?;
        if let Some(unchecked) = self.find_unchecked().await? {
            if may_be_restored {
                self.report_expired(&unchecked).await?;
            }
            self.backfill_range(unchecked.messages(), epoch, None)
                .await?;
            if unchecked.last > unchecked.checkpoint {
                self.checkpoints.record(unchecked.last, epoch.name).await?;
            }
        }
        let scan_period = if may_be_restored {
            MIN_SCAN_PERIOD.max(2 * self.lease)
        } else {
            Duration::ZERO
        };
        Ok(epoch.record_comparison(scan_period).await?)
    }

    /// Each later pass, which looks at the messages that have arrived since the previous one.
    async fn compare_again(
        &self,
        epoch: &Epoch<'_>,
        first: FirstComparison,
    ) -> Result<(), ReconcileError> {
        let unchecked = self.find_unchecked().await?;
        let Some(unchecked) = unchecked.filter(|part| part.last > part.checkpoint) else {
            return Ok(());
        };
        if first.is_scanning {
            self.backfill_range(unchecked.messages(), epoch, Some(first.compared_at))
                .await?;
        }
        self.report_foreign_events(unchecked.messages(), epoch.name)
            .await?;
        self.checkpoints.record(unchecked.last, epoch.name).await
    }

    /// Returns `None` if the stream does not exist yet.
    async fn find_unchecked(&self) -> Result<Option<Unchecked>, ReconcileError> {
        match self.checkpoints.last_valid().await {
            Ok((checkpoint, info)) => Ok(Some(Unchecked {
                checkpoint: checkpoint.map_or(0, |checkpoint| checkpoint.sequence),
                first: info.state.first_sequence,
                last: info.state.last_sequence,
            })),
            Err(ReconcileError::Broker(BrokerError::NoStream(_))) => Ok(None),
            Err(error) => Err(error),
        }
    }

    /// Backfills the missing events of these messages. After the first comparison, only the events
    /// from before `compared_at` count, because a restore cannot have lost a newer one.
    async fn backfill_range(
        &self,
        range: RangeInclusive<u64>,
        epoch: &Epoch<'_>,
        compared_at: Option<Timestamp>,
    ) -> Result<(), ReconcileError> {
        let Checkpoints { broker, stream, .. } = &self.checkpoints;
        let mut chunks = scan(broker, stream, range);
        let mut total = 0;
        while let Some(messages) = chunks.try_next().await? {
            let mut events = self.own_events(&messages);
            match compared_at {
                Some(Timestamp(time)) => {
                    events.retain(|(event, _)| event.appended_at() <= Some(time))
                }
                None => epoch.record_progress().await?,
            }
            total += with_db_timeout(self.backfill(&events, total)).await?;
        }
        Ok(())
    }

    /// Opens an incident if this range has events with the outbox's source that another database
    /// has appended.
    async fn report_foreign_events(
        &self,
        range: RangeInclusive<u64>,
        database_epoch: &str,
    ) -> Result<(), ReconcileError> {
        let Checkpoints {
            db, broker, stream, ..
        } = &self.checkpoints;
        sleep(MARK_DELAY).await;
        let unmarked = sqlx::query_scalar(UNMARKED)
            .bind(*range.start() as i64)
            .bind(*range.end() as i64)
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
                self.outbox.wake_reconciler.notify();
            }
        }
        Ok(())
    }

    /// The events that this outbox could have published, each with its stream sequence.
    ///
    /// A replay does not count, because it leaves no mark. Its stream sequence stays above the
    /// retention watermark, so its event would look lost as soon as retention had deleted it.
    fn own_events(&self, messages: &[WireMessage]) -> Vec<(Envelope, i64)> {
        messages
            .iter()
            .filter(|message| !message.is_replay())
            .filter_map(|message| Envelope::read(message).ok().zip(message.stream_sequence))
            .filter(|(event, _)| event.source == self.spec.source && is_storable(&event.payload))
            .collect()
    }

    /// Opens an incident if the restored outbox ends before the stream begins. For example, if the
    /// backup ends at message 100 and the stream now begins at 151, nothing can bring back the events
    /// of the 50 messages in between.
    async fn report_expired(&self, unchecked: &Unchecked) -> sqlx::Result<()> {
        let Checkpoints { db, stream, .. } = &self.checkpoints;
        let last_removed = unchecked.first as i64 - 1;
        let known = last_published(db, last_removed)
            .await?
            .map_or(0, |(sequence, _)| sequence)
            .max(unchecked.checkpoint as i64)
            .max(retention_watermark(db).await?);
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

    /// Backfills those of `events` that the outbox lacks, and returns their number. `found_before`
    /// is the number from the earlier chunks, so that the incident can show the total.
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

    /// The end of each pass, which needs no broker: repairs rows, opens the write barrier if it may,
    /// and reports the changes that are still lost.
    async fn finish(&self, epoch: &Epoch<'_>) -> sqlx::Result<()> {
        let Outbox { db, health, .. } = &self.outbox;
        // This is read before the repairs. Otherwise another instance could finish the comparison
        // during them, and we would open the barrier without having tried its last findings.
        let is_compared = epoch.first_comparison().await?.is_some();
        let repaired = self.repairers.run_once(&self.spec).await?;
        if is_compared {
            epoch.open_after_repairs(!self.repairers.is_empty()).await?;
        }
        epoch.record_lineage().await?;
        if !is_compared && epoch.must_wait_for_broker().await? {
            health.fail(OUTBOX, WAITING_FOR_BROKER);
            return Ok(());
        }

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
        let epoch = self.epoch(database_epoch);
        let broker = &self.checkpoints.broker;
        let result = match epoch.first_comparison().await? {
            Some(first) => while_connected(broker, self.compare_again(&epoch, first)).await,
            None => {
                epoch.start_waiting().await?;
                while_connected(broker, self.compare_first(&epoch)).await
            }
        };
        self.finish(&epoch).await?;
        if let Err(ReconcileError::Broker(_)) = result {
            epoch.open_if_broker_stays_away().await?;
        }
        result
    }

    async fn run_without_broker(&mut self, database_epoch: &str) -> sqlx::Result<()> {
        let epoch = self.epoch(database_epoch);
        epoch.start_waiting().await?;
        self.finish(&epoch).await?;
        epoch.open_if_broker_stays_away().await
    }
}

/// The stream sequences from $1 to $2 that no mark names. These are duplicates, replays, events in
/// flight, and the events of other databases. The limit bounds the cost on a stream that several
/// outboxes share.
const UNMARKED: &str = "
    SELECT generate_series($1::bigint, $2::bigint) AS sequence
    EXCEPT
    SELECT stream_sequence FROM outbox_deliveries WHERE stream_sequence BETWEEN $1 AND $2
    ORDER BY sequence
    LIMIT 1000";

/// The range of those events ($1, at the stream sequences $2) that another database has appended.
///
/// The outbox lacks such an event, but there are three innocent reasons for that, which the other
/// conditions rule out. Since we read the message, retention may have deleted the event. An operator
/// may have erased it, which is possible once a checkpoint has passed it. Or the database may have
/// been restored, so that its epoch is no longer $4.
const FOREIGN: &str = "
    SELECT min(stream_sequence) AS first_sequence, max(stream_sequence) AS last_sequence, count(*) AS events
    FROM unnest($1::uuid[], $2::bigint[]) AS message (event_id, stream_sequence)
    WHERE (SELECT true FROM outbox_events event WHERE event.event_id = message.event_id) IS NULL
      AND stream_sequence > (SELECT stream_sequence FROM outbox_retention_watermark)
      AND stream_sequence > (SELECT coalesce(max(sequence), 0) FROM stream_checkpoints WHERE reader = '' AND stream = $3)
      AND database_epoch() = $4
    HAVING count(*) > 0";

/// Inserts the events that the outbox lacks, as already published. If a newer event has taken the
/// same sequence since the restore, the lost event stays out, and consumers report the conflict.
///
/// A backfilled event counts as published when it was appended. With the time of the backfill, the
/// event would look purged when the stream lets its older message expire.
///
/// An event that retention has deleted stays out too. The watermark's stream sequence is not enough
/// to recognise such an event:
///
/// 1. Retention has deleted the events up to message 1,000, and a backup records that.
/// 2. The broker loses its disk. The relay refills the stream, and a new order becomes message 51.
/// 3. An operator restores the backup. The order is below the watermark, so it would stay lost.
///
/// So the event must also be no newer than the newest event that retention has deleted.
const BACKFILL: &str = "
    WITH missing AS (
        SELECT DISTINCT ON (event_id) *
        FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[], $5::text[], $6::int[], $7::text[], $8::jsonb[],
                    $9::timestamptz[], $10::bigint[])
            AS message (event_id, type, key, sequence, event_type, version, payload, headers, time, stream_sequence)
        WHERE NOT EXISTS (SELECT FROM outbox_events event WHERE event.event_id = message.event_id)
          AND NOT EXISTS (
              SELECT FROM outbox_retention_watermark deleted
              WHERE message.stream_sequence <= deleted.stream_sequence
                AND (message.time > deleted.appended_until) IS NOT TRUE
          )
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

/// Counts the changes that are still lost, and resolves the incident if there are none.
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
    // `jsonb` refuses the escape `\u0000`. Escaped backslashes are removed first, because `\\u0000`
    // is only a backslash followed by five ordinary characters.
    let has_nul = String::from_utf8_lossy(payload)
        .replace(r"\\", "")
        .contains(r"\u0000");
    !has_nul && serde_json::from_slice::<IgnoredAny>(payload).is_ok()
}
