//! Finds messages that the broker will not deliver although the inbox lacks them. Without this
//! check:
//!
//! 1. The consumer applies messages 1 to 10, and acknowledges them.
//! 2. An operator restores a backup that has the effects of 1 to 6.
//! 3. The broker goes on with 11. Nothing ever applies 7 to 10.
//!
//! So each pass records the broker's ack floor as a checkpoint, in the database. The restore takes
//! the checkpoint back to 6 or less, and changes the epoch. The next pass reads the stream from
//! there, and delivers it again.
//!
//! The same pass reports messages that the stream has expired before the inbox had them.

use std::ops::RangeInclusive;
use std::time::Duration;

use async_nats::jetstream::consumer::Info;
use async_nats::jetstream::stream;
use futures::TryStreamExt;
use time::OffsetDateTime;

use super::check::{Check, ReconcileError, clear_stale_failures, scan};
use super::checkpoint::{Checkpoint, Checkpoints};
use super::inbox_pass::{self, Continuity, Pass, Positions};
use super::start::{admit_first_events, last_before_start};
use crate::consumer::database_epoch::record_database_epoch;
use crate::consumer::filter::MessageFilter;
use crate::consumer::inbox::{self, Verdict};
use crate::consumer::{Consumer, Start, durable};
use crate::db::{Timestamp, column, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::subject;
use crate::outbox::Outbox;
use crate::recovery::incidents::{self, IncidentKind, LostRange};

/// After an event is parked, the check waits this long for the acks of earlier messages.
const ACK_LINGER: Duration = Duration::from_millis(250);

/// How many acknowledged messages one pass looks up. Another database takes about half of them, so
/// a sample finds it.
const SAMPLE_SIZE: usize = 32;

/// Compares a consumer's inbox with its stream and its durable consumer.
pub struct InboxCheck {
    outbox: Outbox,
    consumer: Consumer,
    checkpoints: Checkpoints,
    /// The conditions of the last pass.
    conditions: Option<Conditions>,
    start_time: Option<OffsetDateTime>,
    /// Messages up to this one were delivered under earlier conditions, so their acks prove
    /// nothing.
    unverified_up_to: u64,
    deliveries: u64,
    /// The end of the stream in the last pass.
    stream_end: u64,
}

/// While these stay the same, an ack proves that the inbox has its message.
#[derive(Debug, PartialEq)]
struct Conditions {
    database_epoch: String,
    /// The number of the broker connection.
    connection: u64,
    /// The durable skips messages if its owner recreates it with a later start.
    durable_start: Option<OffsetDateTime>,
}

impl InboxCheck {
    /// The check of `consumer`, whose inbox is in the database of `outbox`.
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

    /// Opens an incident if the stream has removed messages after the checkpoint that the inbox
    /// does not have.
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

    /// Delivers the messages of `range` again. The inbox drops those that it knows.
    async fn redeliver(
        &self,
        range: RangeInclusive<u64>,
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
        let mut chunks = scan(broker, stream, range);
        let mut events = 0;
        while let Some(messages) = chunks.try_next().await? {
            let mut messages =
                MessageFilter::new(db, self.consumer.subscription(), self.start_time)
                    .select(messages)
                    .await?;
            messages
                .iter_mut()
                .for_each(|message| message.set_ordered(self.consumer.subscription().is_ordered));
            // Only acknowledged messages count as lost; the others may still be in flight.
            let mut lost = self.unknown_sequences(&messages).await?;
            lost.retain(|sequence| *sequence <= ack_floor);
            if let (Some(first), Some(last)) = (lost.first(), lost.last()) {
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
            // The client drops its connection over a message that it cannot parse, so only this ack
            // ends its redeliveries.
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

    /// Opens an incident if another database has acknowledged messages of this range: see `shared`.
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
            let sequences = self.unknown_sequences(&messages).await?;
            let messages = messages
                .into_iter()
                .filter_map(|message| Some((message.stream_sequence?, message.subject)));
            unknown.extend(messages.filter(|(sequence, _)| sequences.contains(sequence)));
        }
        if unknown.is_empty() {
            return Ok(());
        }

        // The broker skips a subject until a new release has widened the filter, so only those of
        // every release count.
        let filters = sqlx::query_scalar(FILTERS_IF_COMPARABLE)
            .bind(reader)
            .bind(database_epoch)
            .fetch_optional(db);
        let Some(filters): Option<Vec<String>> = with_db_timeout(filters).await? else {
            return Ok(());
        };
        unknown.retain(|(_, name)| filters.iter().all(|filter| subject::covers(filter, name)));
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
            self.outbox.barrier.blocked.notify();
        }
        Ok(())
    }

    async fn unknown_sequences(&self, messages: &[WireMessage]) -> sqlx::Result<Vec<i64>> {
        let events: Vec<_> = messages
            .iter()
            .filter_map(|m| Envelope::read(m).ok().zip(m.stream_sequence))
            .collect();
        let states = with_db_timeout(inbox::load(
            &self.outbox.db,
            &self.checkpoints.reader,
            &column(&events, |e| &e.0),
        ))
        .await?;
        let unknown = std::iter::zip(events, states).filter(|((event, _), state)| {
            !state.is_parked && !matches!(state.verdict(event), Verdict::AlreadyDone(_))
        });
        Ok(unknown.map(|((_, sequence), _)| sequence).collect())
    }

    /// A durable that is ahead of its stream would skip the next messages. The consumer creates a
    /// new one.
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

    /// Reports on the durable's health, and fails if its settings would let a checkpoint pass
    /// messages that it skips.
    async fn check_durable(&mut self, durable: &Info) -> Result<(), ReconcileError> {
        self.report_stall(durable);
        durable::check(
            durable,
            self.consumer.subscription(),
            &self.checkpoints.broker,
        )
        .map_err(BrokerError::Misconfigured)?;
        if durable.num_ack_pending == 0 {
            let parked = sqlx::query(ANY_RETRY).bind(&durable.name);
            clear_stale_failures(&self.outbox, &self.consumer.event_components(), parked).await?;
        }
        Ok(())
    }

    /// Returns the last message that the subscription will never get: it has expired, or is before
    /// the start. Opens an incident for expired ones that the inbox lacks.
    async fn skip_unavailable(
        &self,
        checkpoint: Option<&Checkpoint>,
        durable: &Info,
        stream: &stream::Info,
        continuity: Continuity,
    ) -> Result<u64, ReconcileError> {
        let verified = checkpoint.map_or(0, |checkpoint| checkpoint.sequence);
        let last_removed = stream.state.first_sequence.saturating_sub(1);
        // Later, the checkpoint is past the start.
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
        // A new subscription has not missed what was removed before its start.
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
            is_idle: durable.num_pending == 0 && durable.num_ack_pending == 0,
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

    /// To a pull, a paused or blocked durable consumer looks like an idle stream.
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
        // Acks that are on their way must arrive before the ack floor is read.
        broker.flush().await;
        let durable = match self.consumer.subscription().info(&broker).await {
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
            self.redeliver(range, &durable, connection).await?;
        }
        if let Some(range) = pass.sample {
            self.report_foreign_acks(range, database_epoch).await?;
        }
        if let Some(sequence) = pass.checkpoint
            && broker.connections() == connection
        {
            self.checkpoints.record(sequence, database_epoch).await?;
        }
        self.conditions = Some(conditions);

        if self.starts_midway()
            && admit_first_events(&self.checkpoints, pass.complete_up_to, database_epoch).await?
        {
            self.consumer.wake_parked_loop();
        }
        Ok(())
    }

    async fn requested(&self) {
        if !self.starts_midway() {
            return std::future::pending().await;
        }
        self.consumer.wake_reconciler.notified().await;
        tokio::time::sleep(ACK_LINGER).await;
    }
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

/// No row if a restore or a rebuild explains why the inbox lacks messages.
const FILTERS_IF_COMPARABLE: &str = "
    SELECT ARRAY(SELECT filter FROM inbox_subscriptions WHERE consumer = $1)
    WHERE database_epoch() = $2 AND NOT EXISTS (SELECT FROM inbox_rebuilds WHERE consumer = $1)";

const ANY_RETRY: &str =
    "SELECT FROM parked_events WHERE consumer = $1 AND reason = 'retry' ORDER BY parked_at LIMIT 1";

/// The gaps between the stream sequences that the inbox has, from after $2 up to $3. Only recent
/// rows of the current stream count. A duplicate leaves no row, so the result errs on the side of
/// an incident.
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
