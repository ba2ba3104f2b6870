//! Compares the messages of a stream with the inbox: delivers them again, or looks up a sample.

use std::ops::RangeInclusive;

use async_nats::jetstream::consumer::Info;
use futures::TryStreamExt;
use time::OffsetDateTime;

use crate::consumer::Consumer;
use crate::consumer::filter::MessageFilter;
use crate::consumer::inbox::{self, Verdict};
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::with_db_timeout;
use crate::event::{Envelope, WireMessage};
use crate::nats::broker::BrokerError;
use crate::nats::message::StoredMessage;
use crate::nats::scan::{scan, scan_stored};
use crate::nats::subject;
use crate::outbox::Outbox;
use crate::recovery::check::ReconcileError;
use crate::recovery::checkpoint::{Checkpoint, Checkpoints};

/// How many acknowledged messages one pass looks up in the inbox. A second database on the same
/// durable consumer takes about half of all messages, so a small sample is enough to notice it.
const SAMPLE_SIZE: usize = 32;

pub struct Messages<'a> {
    pub outbox: &'a Outbox,
    pub consumer: &'a Consumer,
    pub checkpoints: &'a Checkpoints,
    pub start_time: Option<OffsetDateTime>,
}

impl Messages<'_> {
    /// Reads the messages of `range` from the stream, and hands them to the consumer as if the
    /// broker had delivered them. If the inbox has lost some of them, an `inbox_rolled_back`
    /// incident is open until all are delivered. `connection` is the broker connection on which the
    /// pass began.
    pub async fn redeliver(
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
        } = self.checkpoints;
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
    pub async fn report_foreign_acks(
        &self,
        range: RangeInclusive<u64>,
        database_epoch: &str,
    ) -> Result<(), ReconcileError> {
        let Checkpoints {
            db,
            broker,
            reader,
            stream,
        } = self.checkpoints;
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
