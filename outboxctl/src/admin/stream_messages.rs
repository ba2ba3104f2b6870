//! Reads the headers of the messages in a stream.
//!
//! A scan fetches them in pages through a temporary consumer, which is fast. But the NATS client
//! cannot parse every message that the broker accepts, and one such message would end the scan. So
//! when the consumer yields nothing, the scan requests the next messages singly, and then goes on
//! with a new consumer behind them.

use std::pin::pin;
use std::time::Duration;

use async_nats::jetstream::consumer::{AckPolicy, DeliverPolicy, PullConsumer, pull};
use async_nats::jetstream::stream::Stream;
use futures::StreamExt;
use outbox_core::internal::shared::received;
use outbox_core::nats::{EVENT_ID, StoredMessage, WireMessage};
use outbox_core::{Broker, BrokerError};
use tokio::time::timeout;
use uuid::Uuid;

use super::list::EventRow;

/// How many messages a reader requests at once, and the maximum wait for the next one.
const PAGE_SIZE: usize = 1_000;
const MESSAGE_TIMEOUT: Duration = Duration::from_secs(10);

/// How many messages are read one by one after a message that the client cannot read.
const FALLBACK_PAGE_SIZE: usize = 100;

/// The broker deletes a reader that has been gone for this long.
const READER_IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// The message of an event; `None` if the event is not published, or if the stream no longer has
/// it.
pub async fn message_of(
    broker: &Broker,
    stream: &str,
    event: &EventRow,
) -> Result<Option<StoredMessage>, BrokerError> {
    let Some(sequence) = event.stream_sequence else {
        return Ok(None);
    };
    let stored = broker.message_at(stream, sequence as u64).await?;
    // Compare the ids, because a stream that has lost the message may have reused its sequence.
    Ok(stored.filter(|stored| event_id(&stored.message) == Some(event.event_id)))
}

pub(crate) fn event_id(message: &WireMessage) -> Option<Uuid> {
    message.headers.get(EVENT_ID)?.parse().ok()
}

/// The sorted ids of the events in a stream.
pub(crate) async fn event_ids(broker: &Broker, name: &str) -> Result<Vec<Uuid>, BrokerError> {
    let mut ids = scan_headers(broker, name, |_, message| event_id(message)).await?;
    ids.sort_unstable();
    ids.dedup();
    Ok(ids)
}

/// Calls `select` for the whole stream, as [`visit_headers`] does, and collects the results.
pub(crate) async fn scan_headers<T>(
    broker: &Broker,
    name: &str,
    select: impl Fn(u64, &WireMessage) -> Option<T>,
) -> Result<Vec<T>, BrokerError> {
    let mut selected = Vec::new();
    visit_headers(broker, name, 1, |at, message| {
        selected.extend(select(at, message))
    })
    .await?;
    Ok(selected)
}

/// Calls `visit` with each stream sequence from `first` on, and with its message. Use only the
/// headers, because most messages come without their payload. A missing stream counts as empty.
///
/// The scan stops where the stream ended when it began, so that a busy producer cannot keep it
/// running for ever.
pub(crate) async fn visit_headers(
    broker: &Broker,
    name: &str,
    first: u64,
    mut visit: impl FnMut(u64, &WireMessage),
) -> Result<(), BrokerError> {
    let stream = match broker.stream(name).await {
        Err(BrokerError::NoStream(_)) => return Ok(()),
        stream => stream?,
    };
    let end = stream.cached_info().state.last_sequence;
    let mut reader = Reader::create(broker, &stream, first).await?;
    let mut next = reader.consumer.cached_info().delivered.stream_sequence + 1;
    while next <= end {
        let mut page = reader.read_page(broker).await;
        if page.is_empty() {
            // Either there is no further message, or the client cannot read the next one.
            page = read_stored(broker, name, next).await?;
            let Some((last, _)) = page.last() else { break };
            reader = Reader::create(broker, &stream, last + 1).await?;
        }
        for (at, message) in page.iter().take_while(|(at, _)| *at <= end) {
            visit(*at, message);
        }
        next = page.last().map_or(next, |(at, _)| at + 1);
    }
    Ok(())
}

/// A consumer without a durable name, so that the broker deletes it afterwards.
struct Reader {
    consumer: PullConsumer,
    /// How many messages we have received. The broker numbers its deliveries, so any next number
    /// other than `seen + 1` shows that we have missed one.
    seen: u64,
}

impl Reader {
    async fn create(
        broker: &Broker,
        stream: &Stream,
        start_sequence: u64,
    ) -> Result<Self, BrokerError> {
        let config = pull::Config {
            deliver_policy: DeliverPolicy::ByStartSequence { start_sequence },
            headers_only: true,
            ack_policy: AckPolicy::None,
            inactive_threshold: READER_IDLE_TIMEOUT,
            memory_storage: true,
            num_replicas: 1,
            ..pull::Config::default()
        };
        let consumer = broker
            .retry_on_reconnect(|| stream.create_consumer(config.clone()))
            .await
            .map_err(BrokerError::request)?;
        Ok(Self { consumer, seen: 0 })
    }

    /// Returns the next messages, and stops at the first one that does not arrive.
    ///
    /// A message that the client cannot parse ends the request, or even the connection. The broker
    /// never redelivers to this consumer, so reading on would silently skip that message.
    async fn read_page(&mut self, broker: &Broker) -> Vec<(u64, WireMessage)> {
        let mut page = Vec::new();
        let mut broken = pin!(broker.connected_after(broker.connections()));
        let Ok(mut messages) = self
            .consumer
            .fetch()
            .max_messages(PAGE_SIZE)
            .messages()
            .await
        else {
            return page;
        };
        loop {
            let message = tokio::select! {
                biased;
                message = timeout(MESSAGE_TIMEOUT, messages.next()) => message,
                () = &mut broken => return page,
            };
            let Ok(Some(Ok(message))) = message else {
                return page;
            };
            let Ok(info) = message.info() else {
                return page;
            };
            if info.consumer_sequence != self.seen + 1 {
                return page;
            }
            self.seen += 1;
            page.push((info.stream_sequence, received(&message)));
        }
    }
}

/// Requests the messages from `next` on, one by one. That is slow, but works for any message,
/// because the broker wraps each of them in a JSON response.
async fn read_stored(
    broker: &Broker,
    name: &str,
    mut next: u64,
) -> Result<Vec<(u64, WireMessage)>, BrokerError> {
    let mut page = Vec::new();
    while page.len() < FALLBACK_PAGE_SIZE
        && let Some(stored) = broker.next_message(name, next).await?
    {
        page.push((stored.sequence, stored.message));
        next = stored.sequence + 1;
    }
    Ok(page)
}
