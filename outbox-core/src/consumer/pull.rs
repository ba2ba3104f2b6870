//! Pulls messages from the broker, has them delivered, and acknowledges them.
//!
//! A separate task reads the messages. The consumer handles up to two batches at the same time, so that one uses the
//! processor while the other one waits for the database. The two never hold events of the same aggregate.

use std::collections::HashSet;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_nats::jetstream::{self, AckKind};
use futures::StreamExt;
use tokio::sync::mpsc;
use tokio::task::{JoinError, JoinSet};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use super::delivery::Consumer;
use super::durable::Subscription;
use crate::broker::{Broker, BrokerError, REQUEST_TIMEOUT, received};
use crate::config::MAX_PAUSE;
use crate::crash_point;
use crate::database::Fault;
use crate::event::WireMessage;
use crate::handler::BatchHandler;
use crate::health::error_chain;
use crate::wire::AGGREGATE_ID;

/// How long the broker keeps a request for messages. A shorter time makes a shutdown faster, a longer time
/// sends fewer requests while no message comes.
const PULL_EXPIRES: Duration = Duration::from_millis(500);

/// How many batches may be in hand at the same time.
const BATCHES: usize = 2;

/// The consumer begins a second batch when this many messages wait, because an event costs less in a large batch.
const MANY: usize = 100;

/// After this time, the consumer begins a second batch with any number of messages, because a slow event must not delay others.
const LONG: Duration = Duration::from_millis(100);

/// A message to acknowledge, and the same one in the vocabulary of this crate.
type Received = (jetstream::Message, WireMessage);

impl<H: BatchHandler> Consumer<H> {
    /// Consumes until `shutdown`, until a pull breaks, or until a store has `gone_back`. Then finishes the batches in hand.
    /// The first pull asks for `most` messages.
    pub(super) async fn consume(
        self: &Arc<Self>,
        broker: &Broker,
        most: usize,
        mut gone_back: AbortOnDropHandle<()>,
        shutdown: &CancellationToken,
    ) {
        let mut interrupted = pin!(async {
            tokio::select! {
                watched = &mut gone_back => continue_panic(watched),
                () = shutdown.cancelled() => tokio::time::sleep(2 * PULL_EXPIRES).await,
            }
        });
        let size = self.config.batch.div_ceil(BATCHES);
        let (reader, mut messages) = mpsc::channel(self.config.batch);
        let (consumer, asked, stop) = (Arc::clone(self), broker.clone(), shutdown.clone());
        let reading =
            AbortOnDropHandle::new(tokio::spawn(async move { consumer.read(&asked, most, reader, &stop).await }));

        let (mut waiting, mut in_hand, mut begun) = (Waiting::default(), JoinSet::new(), Instant::now());
        let mut has_ended = false;
        loop {
            if shutdown.is_cancelled() {
                // Nothing of these has begun, so let another instance have them at once.
                waiting.hand_back().await;
            }
            let left = LONG.saturating_sub(begun.elapsed());
            while in_hand.len() < BATCHES
                && (in_hand.is_empty() || waiting.messages.len() >= MANY.min(size) || left.is_zero())
                && let Some(batch) = waiting.next_batch(size)
            {
                in_hand.spawn(Arc::clone(self).handle_batch(batch, shutdown.clone()));
                begun = Instant::now();
            }
            let more_may_begin = in_hand.len() < BATCHES && !waiting.messages.is_empty() && !left.is_zero();
            if has_ended && in_hand.is_empty() {
                break;
            }
            tokio::select! {
                biased;
                () = &mut interrupted => break,
                Some(handled) = in_hand.join_next() => {
                    waiting.release(&continue_panic(handled));
                }
                () = shutdown.cancelled(), if !waiting.messages.is_empty() => {}
                () = tokio::time::sleep(left), if more_may_begin => {}
                count = messages.recv_many(&mut waiting.messages, size), if !has_ended && waiting.messages.len() < size => {
                    has_ended = count == 0;
                    if waiting.messages.iter().any(|(message, _)| has_lost_its_payload(message)) {
                        // An administrator may have set `headers_only`. The caller then resets it, and reads these
                        // messages from the stream.
                        tracing::warn!("a message came without its payload; the consumer reads it from the stream");
                        break;
                    }
                }
            }
        }
        drop(reading);
        in_hand.join_all().await;
    }

    /// Reads messages until `shutdown`, or until a pull breaks. Even a shutdown waits for the end of the pull, because a
    /// message sent to a dropped request is redelivered only after `ack_wait`.
    async fn read(
        &self,
        broker: &Broker,
        mut most: usize,
        reader: mpsc::Sender<Received>,
        shutdown: &CancellationToken,
    ) {
        let (largest, part) = (reader.max_capacity(), format!("pulls of {}", self.health_part()));
        while !shutdown.is_cancelled() {
            let read = read_reply(broker, &self.subscription, most, &reader).await;
            self.health.report(&part, &read);
            match read {
                Ok(count) if count == most => most = (2 * most).min(largest),
                Ok(_) => {}
                Err(error) => {
                    tracing::debug!(
                        error = error_chain(&error),
                        "the consumer asks the broker again, because its pull ended"
                    );
                    return;
                }
            }
        }
    }

    /// Delivers a batch, and rests if events fail. Returns the aggregates of the batch.
    async fn handle_batch(self: Arc<Self>, batch: Vec<Received>, shutdown: CancellationToken) -> Vec<String> {
        let aggregates = batch.iter().filter_map(aggregate_of).cloned().collect();
        let (messages, batch): (Vec<_>, Vec<_>) = batch.into_iter().unzip();
        self.deliver_and_acknowledge(&messages, &batch, &shutdown).await;
        if self.failures() > 0 {
            let wait = self.config.backoff.pause(self.failures());
            shutdown.run_until_cancelled(tokio::time::sleep(wait)).await;
        }
        aggregates
    }

    /// All five steps for `batch`, which came as `messages`. After a failure, tries again with fewer of them. A single message
    /// that fails goes back to the broker, which delivers it again after a pause, perhaps to another instance.
    pub(super) async fn deliver_and_acknowledge(
        &self,
        messages: &[jetstream::Message],
        batch: &[WireMessage],
        shutdown: &CancellationToken,
    ) {
        crash_point!("consumer.after_fetch");
        self.in_hand.fetch_add(messages.len(), Ordering::Relaxed);
        self.deliver_in_parts(messages, batch, shutdown).await;
        self.in_hand.fetch_sub(messages.len(), Ordering::Relaxed);
        crash_point!("consumer.after_acknowledge");
    }

    /// Halves the parts while the database does not reply, because a whole batch may take longer than a transaction may.
    async fn deliver_in_parts(
        &self,
        mut messages: &[jetstream::Message],
        mut batch: &[WireMessage],
        shutdown: &CancellationToken,
    ) {
        let name = format!("inbox of {}", self.health_part());
        let (mut size, mut failures, mut one_by_one) = (batch.len(), 0, 0_usize);
        while !batch.is_empty() {
            size = if one_by_one > 0 { 1 } else { size.clamp(1, batch.len()) };
            let delivered = self.hold_while(messages, self.deliver(&batch[..size])).await;
            self.health.report(&name, &delivered);
            one_by_one = match &delivered {
                // The database replies, so one event is in the way. Alone, the others take effect.
                Err(error) if size > 1 && Fault::of(error) != Some(Fault::Interruption) => size,
                _ => one_by_one.saturating_sub(1),
            };
            if delivered.is_ok() || size == 1 {
                // Perhaps only the rows of its aggregate are locked. It comes again, and the others do not wait for it.
                let kind = if delivered.is_ok() { AckKind::Ack } else { AckKind::Nak(Some(MAX_PAUSE)) };
                acknowledge(&messages[..size], kind).await;
                (messages, batch) = (&messages[size..], &batch[size..]);
            }
            if delivered.is_ok() {
                self.report_outage();
                acknowledge(messages, AckKind::Progress).await;
                (size, failures) = (2 * size, 0);
                continue;
            }
            self.interrupted.note();
            (size, failures) = (size / 2, failures + 1);
            let wait = self.config.backoff.pause(failures);
            if shutdown.run_until_cancelled(tokio::time::sleep(wait)).await.is_none() {
                acknowledge(messages, AckKind::Nak(None)).await;
                return;
            }
        }
    }

    /// Asks the broker not to deliver the messages to another instance while `work` lasts.
    async fn hold_while<T>(&self, messages: &[jetstream::Message], work: impl Future<Output = T>) -> T {
        let holding = async {
            loop {
                tokio::time::sleep(self.config.ack_wait / 3).await;
                acknowledge(messages, AckKind::Progress).await;
            }
        };
        tokio::select! {
            done = work => done,
            never = holding => never,
        }
    }
}

/// A panic of a task continues to the supervisor of the consumer.
fn continue_panic<T>(ended: Result<T, JoinError>) -> T {
    ended.unwrap_or_else(|panicked| std::panic::resume_unwind(panicked.into_panic()))
}

/// Asks the broker for up to `most` messages, and reads its reply. Returns their number.
async fn read_reply(
    broker: &Broker,
    subscription: &Subscription,
    most: usize,
    reader: &mpsc::Sender<Received>,
) -> Result<usize, BrokerError> {
    let mut reply = pin!(broker.pull(&subscription.stream.name, &subscription.durable, most, PULL_EXPIRES).await?);
    let mut count = 0;
    loop {
        let message = timeout(PULL_EXPIRES + REQUEST_TIMEOUT, reply.next()).await;
        let message = message.map_err(|_elapsed| BrokerError::request("the broker forgot the pull"))?;
        let Some(message) = message.transpose()? else { return Ok(count) };
        let read = received(&message);
        reader.send((message, read)).await.map_err(|_| BrokerError::request("the consumer has ended"))?;
        count += 1;
    }
}

/// The messages that have arrived and are not in hand, in their order, and the aggregates of those that are in hand.
#[derive(Default)]
struct Waiting {
    messages: Vec<Received>,
    in_hand: HashSet<String>,
}

impl Waiting {
    /// Takes up to `most` messages whose aggregates are not in hand.
    fn next_batch(&mut self, most: usize) -> Option<Vec<Received>> {
        let mut size = 0;
        let (batch, later): (Vec<_>, Vec<_>) = std::mem::take(&mut self.messages).into_iter().partition(|message| {
            let is_next =
                size < most && aggregate_of(message).is_none_or(|aggregate| !self.in_hand.contains(aggregate));
            size += usize::from(is_next);
            is_next
        });
        self.messages = later;
        self.in_hand.extend(batch.iter().filter_map(aggregate_of).cloned());
        (!batch.is_empty()).then_some(batch)
    }

    fn release(&mut self, aggregates: &[String]) {
        for aggregate in aggregates {
            self.in_hand.remove(aggregate);
        }
    }

    async fn hand_back(&mut self) {
        for (message, _) in self.messages.drain(..) {
            acknowledge([&message], AckKind::Nak(None)).await;
        }
    }
}

fn aggregate_of((_, message): &Received) -> Option<&String> {
    message.headers.get(AGGREGATE_ID)
}

/// The broker adds this header where it leaves out a payload. A publisher may send it too.
fn has_lost_its_payload(message: &jetstream::Message) -> bool {
    message.payload.is_empty() && message.headers.as_ref().is_some_and(|headers| headers.get("Nats-Msg-Size").is_some())
}

/// Step 5. If an acknowledgement is lost, the broker redelivers the message, and the inbox finds a duplicate.
async fn acknowledge(messages: impl IntoIterator<Item = &jetstream::Message>, kind: AckKind) {
    for message in messages {
        if let Err(error) = message.ack_with(kind).await {
            tracing::debug!(%error, "a message was not acknowledged");
        }
    }
}
