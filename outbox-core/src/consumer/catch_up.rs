//! Before it consumes, a consumer reads again what its database may have forgotten.
//!
//! A database that comes back from a backup has forgotten messages that the consumer acknowledged, so the broker does
//! not deliver them again. The recorded position went back too, so the consumer reads everything after it.

use std::ops::RangeInclusive;
use std::pin::pin;
use std::time::Duration;

use async_nats::jetstream::{consumer, stream};
use futures::StreamExt;
use tokio::time::{Instant, sleep};

use super::delivery::Consumer;
use super::inbox;
use super::item::ConsumerError;
use crate::broker::{Broker, BrokerError};
use crate::database::with_db_timeout;
use crate::event::{Envelope, WireMessage};
use crate::handler::BatchHandler;
use crate::health::error_chain;
use crate::losses::{IncidentKind, Lost, record_loss, resolve_loss};
use crate::recall::RecallError;
use crate::recall::generation::{Generation, generation};
use crate::recall::messages::messages_in;
use crate::recall::positions::{self, Position};

/// How often the consumer looks whether its database is of another generation.
const WATCH_PERIOD: Duration = Duration::from_millis(500);

/// How often it records its position. Each start reads again what came since.
const RECORD_PERIOD: Duration = Duration::from_secs(10);

/// After this time, no instance still handles a message that the broker delivered before this consumer began.
const IN_HAND_AT_MOST: Duration = Duration::from_secs(60);

/// Why a consumer cannot consume yet.
#[derive(Debug, thiserror::Error)]
pub(super) enum NotReady {
    #[error(transparent)]
    Broker(#[from] BrokerError),
    #[error("the inbox cannot be compared with its stream: {}", error_chain(.0))]
    Inbox(#[from] ConsumerError),
}

impl From<RecallError> for NotReady {
    fn from(error: RecallError) -> Self {
        match error {
            RecallError::Broker(error) => Self::Broker(error),
            RecallError::Database(error) => Self::Inbox(error.into()),
        }
    }
}

impl From<sqlx::Error> for NotReady {
    fn from(error: sqlx::Error) -> Self {
        Self::Inbox(error.into())
    }
}

/// How far a consumer has compared its stream with its database.
#[derive(Debug)]
pub(super) struct CaughtUp {
    generation: Generation,
    /// This generation knows every message up to here.
    position: u64,
    /// Instances may still have been handling messages up to this position when this consumer began.
    delivered: u64,
    begun: Instant,
}

impl<H: BatchHandler> Consumer<H> {
    /// Applies every message that was acknowledged and that the inbox does not know.
    pub(super) async fn catch_up(&self, broker: &Broker) -> Result<CaughtUp, NotReady> {
        // An acknowledgement names only a position. After a broker came back from a backup, another message may be
        // there. So acknowledgements on their way must arrive before the consumer reads its progress.
        broker.flush().await;
        let generation = with_db_timeout(generation(&self.db)).await?;
        let (stream, durable) = self.read_progress(broker).await?;
        let recorded = positions::recorded(&self.db, self.name(), &self.subscription.stream.name).await?;
        let known = positions::last_agreed(recorded, broker, stream.cached_info()).await?;

        let state = &stream.cached_info().state;
        let after = known.as_ref().map_or(0, |position| position.sequence as u64);
        let delivered = durable.delivered.stream_sequence.min(state.last_sequence);
        let gone = after + 1..state.first_sequence.min(delivered + 1);
        if !gone.is_empty() && self.may_have_gone_back(known.as_ref(), &generation, &durable).await? {
            self.record_loss(IncidentKind::InboxRangeGone, gone.start, gone.end - 1, gone.end - gone.start).await?;
        }
        let mut caught_up = CaughtUp { generation, position: after, delivered, begun: Instant::now() };
        self.catch_up_to(durable.ack_floor.stream_sequence, broker, &stream, &durable, &mut caught_up).await?;
        Ok(caught_up)
    }

    async fn read_progress(&self, broker: &Broker) -> Result<(stream::Stream, consumer::Info), NotReady> {
        let stream = broker.stream(&self.subscription.stream.name).await?;
        let durable = stream.consumer_info(self.name()).await.map_err(BrokerError::request)?;
        Ok((stream, durable))
    }

    /// Applies what the inbox does not know up to a position, and records that position.
    async fn catch_up_to(
        &self,
        position: u64,
        broker: &Broker,
        stream: &stream::Stream,
        durable: &consumer::Info,
        caught_up: &mut CaughtUp,
    ) -> Result<(), NotReady> {
        let state = &stream.cached_info().state;
        // What came after this consumer began was committed in this generation.
        let last = position.min(caught_up.delivered);
        if last > caught_up.position {
            let range = state.first_sequence.max(caught_up.position + 1)..=last;
            self.apply_unknown(broker, range, durable.ack_floor.stream_sequence).await?;
        }
        caught_up.position = caught_up.position.max(position.min(state.last_sequence));
        let name = &self.subscription.stream.name;
        positions::record(&self.db, broker, self.name(), name, caught_up.position, &caught_up.generation).await?;
        Ok(())
    }

    /// The inbox may lack messages that the stream no longer holds only if the database went back. Without a recorded
    /// position, an empty inbox means that it did, unless the durable consumer is new and has delivered nothing.
    async fn may_have_gone_back(
        &self,
        known: Option<&Position>,
        now: &Generation,
        durable: &consumer::Info,
    ) -> Result<bool, NotReady> {
        match known {
            Some(position) => Ok(position.generation != *now),
            None if durable.delivered.consumer_sequence == 0 => Ok(false),
            None => Ok(with_db_timeout(inbox::is_empty(&self.db, self.name())).await?),
        }
    }

    /// Delivers again what the inbox does not know, and records how much of it had been acknowledged.
    async fn apply_unknown(
        &self,
        broker: &Broker,
        range: RangeInclusive<u64>,
        acknowledged: u64,
    ) -> Result<(), NotReady> {
        let name = &self.subscription.stream;
        let mut chunks = pin!(messages_in(broker, &name.name, range, self.config.batch));
        let mut forgotten = 0;
        while let Some(chunk) = chunks.next().await {
            let messages = chunk?.into_iter().map(|stored| stored.message);
            let messages = messages.filter(|message| name.has_subject(&message.subject));
            let (legible, illegible): (Vec<_>, Vec<_>) = messages.partition(|message| Envelope::read(message).is_ok());
            // They have no effect, and their dead letters are known by their positions.
            self.deliver(&illegible).await?;
            let unknown = self.unknown(legible).await?;
            // What is not acknowledged is not forgotten: an instance may have it in hand.
            let sequences = unknown.iter().filter_map(|message| Some(message.position.as_ref()?.sequence));
            let lost: Vec<u64> = sequences.filter(|sequence| *sequence <= acknowledged).collect();
            if let (Some(first), Some(last)) = (lost.first(), lost.last()) {
                forgotten += lost.len() as u64;
                self.record_loss(IncidentKind::InboxForgot, *first, *last, forgotten).await?;
            }
            if self.deliver(&unknown).await.is_err() {
                // They may take longer together than a transaction may.
                for message in &unknown {
                    self.deliver(std::slice::from_ref(message)).await?;
                }
            }
        }
        with_db_timeout(resolve_loss(&self.db, IncidentKind::InboxForgot, &self.subscription.stream.name)).await?;
        Ok(())
    }

    /// Returns the messages that the inbox does not know.
    async fn unknown(&self, mut messages: Vec<WireMessage>) -> Result<Vec<WireMessage>, NotReady> {
        let envelopes: Vec<Envelope> = messages.iter().filter_map(|message| Envelope::read(message).ok()).collect();
        let events: Vec<&Envelope> = envelopes.iter().collect();
        let states = with_db_timeout(inbox::load_state(&self.db, self.name(), &events)).await?;
        let mut on_record = std::iter::zip(events, states).map(|(event, state)| state.on_record(event));
        messages.retain(|_| on_record.next().flatten().is_none());
        Ok(messages)
    }

    async fn record_loss(&self, kind: IncidentKind, first: u64, last: u64, events: u64) -> Result<(), NotReady> {
        let lost = Lost { first_sequence: first as i64, last_sequence: last as i64, events: events as i64 };
        Ok(with_db_timeout(record_loss(&self.db, kind, &self.subscription.stream.name, lost)).await?)
    }

    /// Records the consumer's position regularly. Returns when the broker or the database may have gone back, because the
    /// consumer must then catch up before it continues.
    pub(super) async fn until_a_store_may_have_gone_back(&self, broker: &Broker, connection: u64, caught_up: CaughtUp) {
        tokio::select! {
            () = broker.connected_after(connection) => {}
            () = self.keep_position(broker, caught_up) => {}
        }
    }

    async fn keep_position(&self, broker: &Broker, mut caught_up: CaughtUp) {
        let mut record_at = Instant::now() + RECORD_PERIOD;
        loop {
            sleep(WATCH_PERIOD).await;
            let is_due = caught_up.position < caught_up.delivered || record_at <= Instant::now();
            match with_db_timeout(generation(&self.db)).await {
                Ok(now) if now != caught_up.generation => return,
                Ok(_) if is_due => {
                    if matches!(self.subscription.is_ahead(broker).await, Ok(true)) {
                        return;
                    }
                    if let Err(error) = self.advance(broker, &mut caught_up).await {
                        tracing::debug!(error = error_chain(&error), "the consumer records its position later");
                    }
                    record_at = Instant::now() + RECORD_PERIOD;
                }
                _ => {}
            }
        }
    }

    /// Everything up to the floor is acknowledged, and so it was committed: in this generation, or before it began.
    async fn advance(&self, broker: &Broker, caught_up: &mut CaughtUp) -> Result<(), NotReady> {
        let (stream, durable) = self.read_progress(broker).await?;
        let floor = durable.ack_floor.stream_sequence;
        // The broker does not show acknowledgements above the floor, so the consumer looks these messages up too.
        let is_late = caught_up.begun.elapsed() > IN_HAND_AT_MOST;
        let position = if is_late { floor.max(caught_up.delivered) } else { floor };
        if position > caught_up.position {
            self.catch_up_to(position, broker, &stream, &durable, caught_up).await?;
        }
        Ok(())
    }
}
