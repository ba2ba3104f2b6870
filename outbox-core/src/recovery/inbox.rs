//! Finds messages that the inbox lacks and that the broker will not deliver again. Without this
//! check:
//!
//! 1. The consumer applies messages 1 to 10, and acknowledges them.
//! 2. An operator restores a backup that has the effects of 1 to 6.
//! 3. The broker goes on with 11. Nothing ever applies 7 to 10.
//!
//! The broker reports an *ack floor*: the stream sequence up to which every message is
//! acknowledged. Each run of the check, which we call a *pass*, records that floor as a checkpoint
//! in the database. The restore takes the checkpoint back to 6 or less, and changes the database
//! epoch. The next pass notices the new epoch, reads the stream from the checkpoint on, and hands
//! those messages to the consumer again. The inbox drops the ones that it already has, so this is
//! harmless if the database has only restarted.
//!
//! A pass also reports two losses that it cannot repair: messages that the stream removed before
//! the inbox had them, and messages that another database has acknowledged (see `shared`).
//!
//! Begin with `run_once`, which lists the steps of a pass. `inbox_pass` decides which messages each
//! step gets.

use std::fmt;
use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::stream;
use futures::TryStreamExt;
use time::OffsetDateTime;

use super::check::{Check, ReconcileError, clear_stale_failures};
use super::checkpoint::{Checkpoint, Checkpoints};
use super::inbox_pass::{self, Continuity, Pass, Positions};
use crate::consumer::filter::MessageFilter;
use crate::consumer::inbox::{self, Verdict};
use crate::consumer::start::{admit_first_events, last_before_start};
use crate::consumer::{Consumer, Start, durable};
use crate::db::database_epoch::record_database_epoch;
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::{Timestamp, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::message::StoredMessage;
use crate::nats::scan::{scan, scan_stored};
use crate::nats::subject;
use crate::outbox::Outbox;

/// How long a pass waits after the consumer has asked for one. The acks of earlier messages arrive
/// meanwhile, so that the pass can move the checkpoint past the event that was just parked.
const ACK_LINGER: Duration = Duration::from_millis(250);

/// How many acknowledged messages one pass looks up in the inbox. A second database on the same
/// durable consumer takes about half of all messages, so a small sample is enough to notice it.
const SAMPLE_SIZE: usize = 32;

/// Compares a consumer's inbox with its stream and its durable consumer.
pub struct InboxCheck {
    outbox: Outbox,
    consumer: Consumer,
    checkpoints: Checkpoints,
    /// The conditions of the last pass that got as far as its checkpoint; `None` before the first.
    conditions: Option<Conditions>,
    /// When the subscription starts. `None` means the beginning of the stream.
    start_time: Option<OffsetDateTime>,
    /// See [`Pass::unverified_up_to`].
    unverified_up_to: u64,
    /// How many deliveries the durable had made at the last pass. `report_stall` compares with
    /// this.
    deliveries: u64,
    /// The last sequence of the stream at the last pass.
    stream_end: u64,
}

impl fmt::Debug for InboxCheck {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("InboxCheck")
            .field("consumer", &self.consumer)
            .finish_non_exhaustive()
    }
}

/// The consumer commits before it acknowledges, so an ack normally proves that the inbox has the
/// message. That proof holds only for as long as these three values stay the same.
#[derive(Debug, PartialEq)]
struct Conditions {
    /// In a new epoch, the database may have lost the commit.
    database_epoch: String,
    /// The number of the broker connection. After a reconnect, the broker may have lost messages,
    /// and may have given their sequences to new ones.
    connection: u64,
    /// If an administrator recreates the durable with a later start, its ack floor passes messages
    /// that it has never delivered.
    durable_start: Option<OffsetDateTime>,
}

impl InboxCheck {
    /// Creates the check of `consumer`, whose inbox is in the database of `outbox`.
    pub fn new(outbox: Outbox, broker: Broker, consumer: Consumer) -> Self {
        let subscription = consumer.subscription().clone();
        let checkpoints = Checkpoints {
            db: outbox.db.clone(),
            broker,
            reader: subscription.durable,
            stream: subscription.stream.name,
        };
        Self {
            outbox,
            consumer,
            checkpoints,
            conditions: None,
            start_time: None,
            unverified_up_to: 0,
            deliveries: 0,
            stream_end: 0,
        }
    }

    /// Opens a `messages_missed` incident if the inbox lacks any of the messages after `checkpoint`
    /// and up to `last_removed`, which the stream no longer has. `created` is when the stream was
    /// created.
    async fn report_missed(
        &self,
        checkpoint: Option<&Checkpoint>,
        last_removed: u64,
        created: OffsetDateTime,
    ) -> sqlx::Result<()> {
        let Checkpoints {
            db, reader, stream, ..
        } = &self.checkpoints;
        let missed = sqlx::query_as(MISSED)
            .bind(reader)
            .bind(checkpoint.map_or(0, |checkpoint| checkpoint.sequence as i64))
            .bind(last_removed as i64)
            .bind(checkpoint.map(|checkpoint| checkpoint.recorded_at))
            .bind(Timestamp(created));
        let Some(lost) = missed.fetch_optional(db).await? else {
            return Ok(());
        };
        incidents::open(db, IncidentKind::MessagesMissed, stream, Some(reader), lost).await
    }

    /// Reads the messages of `range` from the stream, and hands them to the consumer as if the
    /// broker had delivered them. If the inbox has lost some of them, an `inbox_rolled_back`
    /// incident is open until all are delivered. `connection` is the broker connection on which the
    /// pass began.
    async fn redeliver(
        &self,
        range: RangeInclusive<u64>,
        checkpoint: Option<&Checkpoint>,
        durable: &Info,
        connection: u64,
    ) -> Result<(), ReconcileError> {
        let Checkpoints {
            db,
            broker,
            reader,
            stream,
        } = &self.checkpoints;
        let ack_floor = durable.ack_floor.stream_sequence as i64;
        let mut chunks = scan_stored(broker, stream, range);
        let mut events = 0;
        while let Some(chunk) = chunks.try_next().await? {
            self.log_unreadable(&chunk, durable);
            let messages = chunk.into_iter().map(|stored| stored.message).collect();
            let mut messages =
                MessageFilter::new(db, self.consumer.subscription(), self.start_time)
                    .select(messages)
                    .await?;
            messages
                .iter_mut()
                .for_each(|message| message.set_ordered(self.consumer.subscription().is_ordered));
            // A message above the ack floor may simply be in flight, so only an acknowledged
            // message counts as lost.
            let mut lost = self.unknown_messages(&messages).await?;
            lost.retain(|(sequence, _)| *sequence <= ack_floor);
            // Nor does a message count that the filter of another release has skipped. But if the
            // epoch has changed since the checkpoint, a restore may have brought that filter back,
            // and then it excuses nothing.
            if !lost.is_empty()
                && let Some(checkpoint) = checkpoint
                && let Some(filters) = self.filters_in_epoch(&checkpoint.epoch).await?
            {
                lost.retain(|(_, subject)| is_wanted_by_all(&filters, subject));
            }
            if let (Some((first, _)), Some((last, _))) = (lost.first(), lost.last()) {
                events += lost.len() as i64;
                let lost = LostRange {
                    events,
                    ..LostRange::new(*first, *last)
                };
                with_db_timeout(incidents::open(
                    db,
                    IncidentKind::InboxRolledBack,
                    stream,
                    Some(reader),
                    lost,
                ))
                .await?;
            }
            self.consumer.deliver(&messages).await?;
            // The messages now have an outcome, so acknowledge those that the broker still waits
            // for. Without this, one message could stop the subscription for good:
            //
            // 1. The broker delivers a message that the NATS client cannot parse.
            // 2. The client drops its connection, so the consumer never sees the message.
            // 3. The client reconnects, and the broker delivers the message again.
            //
            // `scan` can read such a message, so the pass after the reconnect ends that loop. As in
            // the consumer, no ack is sent on a later connection, where the same sequence may name
            // another message.
            let unacked = messages
                .iter()
                .filter_map(|message| message.stream_sequence)
                .filter(|at| *at > ack_floor);
            for at in unacked
                .take_while(|_| broker.connections() == connection)
                .collect::<Vec<_>>()
            {
                let subject = ack_subject(stream, reader, at, durable.delivered.consumer_sequence);
                broker
                    .client
                    .publish(subject, "+ACK".into())
                    .await
                    .map_err(BrokerError::request)?;
            }
        }
        Ok(with_db_timeout(incidents::resolve(
            db,
            IncidentKind::InboxRolledBack,
            stream,
        ))
        .await?)
    }

    /// Names each unacknowledged message that makes the NATS client drop its connection. Without
    /// this line, the log would show only reconnects, as if the network were at fault.
    fn log_unreadable(&self, messages: &[StoredMessage], durable: &Info) {
        let filter = &self.consumer.subscription().filter;
        for stored in messages {
            if let Some(defect) = stored.defect
                && stored.sequence > durable.ack_floor.stream_sequence
                && subject::covers(filter, &stored.message.subject)
            {
                tracing::warn!(
                    stream = self.checkpoints.stream,
                    stream_sequence = stored.sequence,
                    subject = ?stored.message.subject,
                    consumer = self.checkpoints.reader,
                    defect,
                    "the NATS client drops its connection at a message that it cannot parse; the reconciler delivers the message instead, and its publisher should be corrected"
                );
            }
        }
    }

    /// Looks up a sample of the acknowledged messages of `range`, and opens a `stream_shared`
    /// incident if the inbox lacks any. Another database must have acknowledged those: see
    /// `shared`.
    async fn report_foreign_acks(
        &self,
        range: RangeInclusive<u64>,
        database_epoch: &str,
    ) -> Result<(), ReconcileError> {
        let Checkpoints {
            db,
            broker,
            reader,
            stream,
        } = &self.checkpoints;
        let subscription = self.consumer.subscription();
        let mut sample = fastrand::choose_multiple(range, SAMPLE_SIZE);
        sample.sort_unstable();
        let mut chunks = scan(broker, stream, sample.into_iter());
        let mut unknown = Vec::new();
        while let Some(messages) = chunks.try_next().await? {
            let mut messages = MessageFilter::new(db, subscription, self.start_time)
                .select(messages)
                .await?;
            messages
                .iter_mut()
                .for_each(|message| message.set_ordered(subscription.is_ordered));
            unknown.extend(self.unknown_messages(&messages).await?);
        }
        if unknown.is_empty() {
            return Ok(());
        }

        let Some(filters) = self.filters_in_epoch(database_epoch).await? else {
            return Ok(());
        };
        unknown.retain(|(_, subject)| is_wanted_by_all(&filters, subject));
        if let (Some((first, _)), Some((last, _))) = (unknown.first(), unknown.last()) {
            let taken = LostRange {
                events: unknown.len() as i64,
                ..LostRange::new(*first, *last)
            };
            with_db_timeout(incidents::open(
                db,
                IncidentKind::StreamShared,
                stream,
                Some(reader),
                taken,
            ))
            .await?;
            self.outbox.wake_reconciler.notify();
        }
        Ok(())
    }

    /// Returns the subject filter of each release, or `None` if the database is no longer in
    /// `database_epoch` or if a rebuild is running.
    async fn filters_in_epoch(&self, database_epoch: &str) -> sqlx::Result<Option<Vec<String>>> {
        let filters = sqlx::query_scalar(FILTERS_IF_COMPARABLE)
            .bind(&self.checkpoints.reader)
            .bind(database_epoch)
            .fetch_optional(&self.checkpoints.db);
        with_db_timeout(filters).await
    }

    /// Returns the stream sequence and the subject of each event that is neither applied, nor parked,
    /// nor a dead letter. A message that cannot be read as an event is left out.
    async fn unknown_messages(&self, messages: &[WireMessage]) -> sqlx::Result<Vec<(i64, String)>> {
        let events: Vec<_> = messages
            .iter()
            .filter_map(|message| Some((Envelope::read(message).ok()?, message)))
            .collect();
        let states = with_db_timeout(inbox::load(
            &self.outbox.db,
            &self.checkpoints.reader,
            &Vec::from_iter(events.iter().map(|(event, _)| event)),
        ))
        .await?;
        let unknown = std::iter::zip(events, states).filter(|((event, _), state)| {
            !state.is_parked && !matches!(state.verdict(event), Verdict::AlreadyDone(_))
        });
        Ok(unknown
            .filter_map(|((_, message), _)| {
                Some((message.stream_sequence?, message.subject.clone()))
            })
            .collect())
    }

    /// Deletes a durable that is ahead of its stream, so that the fetch loop creates a new one. For
    /// example, the durable has delivered message 100, and the stream has lost everything after 90.
    /// The next ten messages would get the sequences 91 to 100, and the durable would skip them.
    ///
    /// Fails if an administrator has created the durable, because the library never changes such a
    /// one.
    async fn delete_durable(&self, info: &Info) -> Result<(), BrokerError> {
        let Checkpoints {
            broker,
            reader,
            stream,
            ..
        } = &self.checkpoints;
        if !durable::is_managed(info) {
            return Err(BrokerError::Misconfigured(format!(
                "consumer {reader} is ahead of stream {stream}: its owner must recreate it"
            )));
        }
        tracing::warn!(
            stream,
            consumer = reader,
            "the durable consumer is ahead of its stream; recreating it"
        );
        broker
            .jetstream(REQUEST_TIMEOUT)
            .delete_consumer_from_stream(reader, stream)
            .await
            .map(drop)
            .map_err(BrokerError::request)
    }

    /// Updates the consumer's health, and fails if the durable has a setting under which it skips
    /// messages. The checkpoint would otherwise follow the ack floor past those messages.
    async fn check_durable(&mut self, durable: &Info) -> Result<(), ReconcileError> {
        self.report_stall(durable);
        durable::check(
            durable,
            self.consumer.subscription(),
            &self.checkpoints.broker,
        )
        .map_err(BrokerError::Misconfigured)?;
        // If an event failed here and another instance has finished it, this instance still reports
        // the failure. So clear the failure once nothing is in flight or waits for a retry.
        if durable.num_ack_pending == 0 {
            let parked = sqlx::query(ANY_RETRY).bind(&durable.name);
            clear_stale_failures(&self.outbox, &self.consumer.event_components(), parked).await?;
        }
        Ok(())
    }

    /// Returns the sequence up to which the subscription will never get a message, because the
    /// stream has removed those messages or because they are before the subscription's start. Opens
    /// an incident if the inbox lacks a removed message that it should have got.
    async fn skip_unavailable(
        &self,
        checkpoint: Option<&Checkpoint>,
        durable: &Info,
        stream: &stream::Info,
        continuity: Continuity,
    ) -> Result<u64, ReconcileError> {
        let verified = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let last_removed = stream.state.first_sequence.saturating_sub(1);
        // The search for the start takes several requests. An ordinary pass can do without it,
        // because an earlier pass has already moved the checkpoint to the start or beyond.
        if let Some(start) = self.start_time
            && (continuity != Continuity::Unbroken || verified == 0)
        {
            let Checkpoints {
                broker,
                stream: name,
                ..
            } = &self.checkpoints;
            let before_start =
                last_before_start(broker, name, start, stream.state.last_sequence).await?;
            if before_start > last_removed {
                return Ok(before_start);
            }
        }
        // A new subscription that starts midway has not missed what the stream removed before it
        // existed. But a missing checkpoint does not prove that the subscription is new, because a
        // restore may have lost the checkpoint. So we also ask the durable: if the stream begins at
        // 101 and the durable has reached 120, more than 20 deliveries suggest that it has
        // delivered some of the removed messages.
        let available = durable
            .delivered
            .stream_sequence
            .saturating_sub(last_removed);
        let is_new = checkpoint.is_none() && durable.delivered.consumer_sequence <= available;
        if last_removed > verified && !(is_new && self.starts_midway()) {
            with_db_timeout(self.report_missed(checkpoint, last_removed, stream.created)).await?;
        }
        Ok(last_removed)
    }

    /// Records when the database epoch began, unless the last pass ran in the same epoch.
    async fn record_new_epoch(&self, database_epoch: &str) -> sqlx::Result<()> {
        let is_new = self
            .conditions
            .as_ref()
            .is_none_or(|known| known.database_epoch != database_epoch);
        if is_new {
            with_db_timeout(record_database_epoch(&self.outbox.db)).await?;
        }
        Ok(())
    }

    /// Compares the conditions of this pass with those of the last complete one.
    fn continuity(&self, conditions: &Conditions) -> Continuity {
        match &self.conditions {
            Some(known) if known == conditions => Continuity::Unbroken,
            None if conditions.connection <= 1 => Continuity::ProcessStart,
            _ => Continuity::Broken,
        }
    }

    /// Sets `start_time` to the start of the subscription or of its durable, whichever is earlier.
    async fn load_start_time(&mut self, durable_start: Option<OffsetDateTime>) -> sqlx::Result<()> {
        let subscribed_at =
            with_db_timeout(self.consumer.subscription().start_time(&self.outbox.db)).await?;
        self.start_time = subscribed_at.min(durable_start);
        Ok(())
    }

    /// Plans this pass, and remembers the two positions that the next pass needs.
    fn plan_pass(
        &mut self,
        checkpoint: Option<&Checkpoint>,
        skipped: u64,
        durable: &Info,
        stream: &stream::Info,
        continuity: Continuity,
    ) -> Pass {
        let positions = Positions {
            checkpoint: checkpoint.map(|checkpoint| checkpoint.sequence),
            skipped,
            ack_floor: durable.ack_floor.stream_sequence,
            delivered: durable.delivered.stream_sequence,
            is_idle: durable::is_idle(durable),
            stream_end: stream.state.last_sequence,
            previous_stream_end: self.stream_end,
            unverified_up_to: self.unverified_up_to,
        };
        let pass = inbox_pass::plan(positions, continuity);
        self.stream_end = positions.stream_end;
        self.unverified_up_to = pass.unverified_up_to;
        pass
    }

    fn starts_midway(&self) -> bool {
        self.consumer.subscription().start != Start::Beginning
    }

    /// Fails the health status if the durable is paused, or if it has delivered nothing since the
    /// last pass although messages are pending and an idle consumer asks for them. The fetch loop
    /// cannot report this, because to a pull request such a durable looks like an empty stream.
    fn report_stall(&mut self, durable: &Info) {
        let component = format!("deliveries to {}", self.consumer.subscription().component());
        let has_moved =
            std::mem::replace(&mut self.deliveries, durable.delivered.consumer_sequence)
                != self.deliveries;
        if durable.paused {
            self.outbox.health.fail(
                &component,
                "an administrator has paused the consumer at the broker",
            );
        } else if !has_moved
            && self.consumer.is_idle()
            && durable.num_pending > 0
            && durable.num_waiting > 0
        {
            self.outbox.health.fail(
                &component,
                format!(
                    "the broker delivers none of {} messages that are pending",
                    durable.num_pending
                ),
            );
        } else {
            self.outbox.health.recover(&component);
        }
    }
}

impl Check for InboxCheck {
    fn component(&self) -> String {
        format!(
            "reconciliation of {}",
            self.consumer.subscription().component()
        )
    }

    async fn run_once(&mut self, database_epoch: &str) -> Result<(), ReconcileError> {
        self.record_new_epoch(database_epoch).await?;
        let broker = self.checkpoints.broker.clone();
        let connection = broker.connections();
        // Send the acks that are still in the client's buffer, so that the ack floor includes them.
        broker.flush().await;
        let durable = match self.consumer.subscription().info(&broker).await {
            // The producer has not created its stream yet. Checkpoint 0 records that the
            // subscription was there first, so that `skip_unavailable` does not take it for a new
            // one later.
            Err(BrokerError::NoStream(_)) => {
                return self.checkpoints.record(0, database_epoch).await;
            }
            result => result?,
        };
        self.check_durable(&durable).await?;

        let conditions = Conditions {
            database_epoch: database_epoch.to_owned(),
            connection,
            durable_start: durable::start_time(&durable),
        };
        let continuity = self.continuity(&conditions);
        if continuity != Continuity::Unbroken {
            self.load_start_time(conditions.durable_start).await?;
        }
        let (checkpoint, stream) = self.checkpoints.last_valid().await?;
        if durable.delivered.stream_sequence > stream.state.last_sequence {
            return Ok(self.delete_durable(&durable).await?);
        }
        let skipped = self
            .skip_unavailable(checkpoint.as_ref(), &durable, &stream, continuity)
            .await?;

        let pass = self.plan_pass(checkpoint.as_ref(), skipped, &durable, &stream, continuity);
        if let Some(range) = pass.redeliver {
            self.redeliver(range, checkpoint.as_ref(), &durable, connection)
                .await?;
        }
        if let Some(range) = pass.sample {
            self.report_foreign_acks(range, database_epoch).await?;
        }
        // After a reconnect, the stream may have another message at this sequence, and the
        // checkpoint would vouch for a message that the pass has not seen.
        if let Some(sequence) = pass.checkpoint
            && broker.connections() == connection
        {
            self.checkpoints.record(sequence, database_epoch).await?;
        }
        self.conditions = Some(conditions);

        if self.starts_midway()
            && admit_first_events::<ReconcileError>(
                &self.checkpoints.db,
                &broker,
                self.consumer.subscription(),
                pass.complete_up_to,
                database_epoch,
            )
            .await?
        {
            self.consumer.wake_parked_loop();
        }
        Ok(())
    }

    /// A subscription that starts midway asks for a pass whenever it parks an event, because that
    /// event may be waiting for `admit_first_events`.
    async fn requested(&self) {
        if !self.starts_midway() {
            return std::future::pending().await;
        }
        self.consumer.wake_reconciler.notified().await;
        tokio::time::sleep(ACK_LINGER).await;
    }
}

/// The inbox may lack a message for a harmless reason. If a new release widens the filter from
/// `crm.customer.>` to `crm.>`, the broker skips `crm.invoice.paid` until the durable has the new
/// filter. So a missing message proves a fault only if the filter of every release matches it.
fn is_wanted_by_all(filters: &[String], subject: &str) -> bool {
    filters
        .iter()
        .all(|filter| subject::covers(filter, subject))
}

/// Returns the subject on which the broker takes the ack of one message. The broker normally sends
/// this subject along with the message, but a message that `scan` has read comes without it.
fn ack_subject(
    stream: &str,
    durable: &str,
    stream_sequence: i64,
    consumer_sequence: u64,
) -> String {
    // The stream sequence says which message is meant. The format also requires these three fields,
    // whose real values only a delivery would tell us.
    let delivery_count = 1;
    let timestamp = 0;
    let pending = 0;
    format!(
        "$JS.ACK.{stream}.{durable}.{delivery_count}.{stream_sequence}.{consumer_sequence}.{timestamp}.{pending}"
    )
}

/// Returns the subject filters of all releases of the subscription $1. Returns no row if the
/// database epoch is no longer $2 or if a rebuild is running, because either would explain why the
/// inbox lacks messages.
const FILTERS_IF_COMPARABLE: &str = "
    SELECT ARRAY(SELECT filter FROM inbox_subscriptions WHERE consumer = $1)
    WHERE database_epoch() = $2 AND NOT EXISTS (SELECT FROM inbox_rebuilds WHERE consumer = $1)";

/// Returns a row if the subscription $1 has an event that waits for a retry.
const ANY_RETRY: &str =
    "SELECT FROM parked_events WHERE consumer = $1 AND reason = 'retry' ORDER BY parked_at LIMIT 1";

/// Finds the removed messages of which the inbox has no record, and returns no row if there are
/// none. For example, the checkpoint is 6, the stream has removed everything up to 12, and the
/// inbox has 7, 8 and 10. The result is then 3 events in the range from 9 to 12.
///
/// - $1 is the subscription.
/// - $2 is the checkpoint's sequence, or 0.
/// - $3 is the last sequence that the stream has removed. `$3 + 1` is added to the known sequences,
///   so that a gap at the end is found too.
/// - $4 is when the checkpoint was recorded, or NULL.
/// - $5 is when the stream was created.
///
/// $4 and $5 keep old rows out, whose stream sequences may have belonged to other messages. The
/// margin of ten minutes is for a message that finished early, while a slower one held the
/// checkpoint back.
///
/// A duplicate leaves no row in the inbox, so it counts as missed. The query would rather report
/// too much than overlook a loss.
const MISSED: &str = "
    WITH consumed AS (
        SELECT stream_sequence, processed_at AS at FROM processed_events WHERE consumer = $1
        UNION ALL SELECT stream_sequence, parked_at FROM parked_events WHERE consumer = $1
        UNION ALL SELECT stream_sequence, dead_at FROM dead_letters WHERE consumer = $1
    ), gaps AS (
        SELECT lag(stream_sequence, 1, $2) OVER (ORDER BY stream_sequence) + 1 AS first, stream_sequence - 1 AS last
        FROM (
            SELECT stream_sequence FROM consumed
            WHERE stream_sequence BETWEEN $2 + 1 AND $3 AND at >= greatest($4 - interval '10 minutes', $5)
            UNION SELECT $3 + 1
        ) known
    )
    SELECT min(first) AS first_sequence, max(last) AS last_sequence, sum(last - first + 1)::bigint AS events
    FROM gaps
    WHERE first <= last
    HAVING count(*) > 0";
