//! The consumer: applies each event of a stream once, in the order of its aggregate.
//!
//! Events end here. The producer's relay has published an event to the broker, and the consumer now
//! runs your handler for it. The broker may deliver a message twice or out of order, so the consumer
//! keeps an *inbox*: tables in your database that say which events have taken effect.
//!
//! Each message gets a separate task. A task waits in line only behind the previous event of the
//! same aggregate, as in the key ordering of Confluent's Parallel Consumer. For example, event 2 of
//! order 42 waits for event 1 of order 42, but a failing or waiting order 43 does not delay order
//! 42. Slow calls do share their handler's concurrency limit.
//!
//! This file fetches messages and acknowledges them. The steps in between are in `process`, so read
//! that module next.
//!
//! ```text
//!            pull                        one task for each event
//! broker ----------> fetch loop --spawn--> 1. wait for the previous event of the aggregate
//!   ^                (Semaphore:   +-----> 2. look it up <---mpsc, oneshot---> lookup batcher
//!   |                 prefetch)    |       3. make the external call, if any
//!   |                              |       4. commit, alone or <-------------> commit batcher
//!   +------- ack ------------------|------ 5. done: applied, parked or a dead letter
//!                                spawn                           |
//!                                  |                             v
//!                             parked loop <----- claim ---- parked_events
//!                                  ^
//!                                  +-- Wakeup: a commit has made a parked event due
//! ```
//!
//! The semaphore is the *prefetch window*, which limits how many unacknowledged messages this
//! process holds. The two batchers are tasks too. A batcher collects the requests that many events
//! make at the same moment, and serves them with one statement or one transaction. An event with a
//! handler goes to the commit batcher only if you have asked for shared transactions.
//!
//! A new event ends in one of three ways:
//!
//! - The event is *applied*: the handler's changes are committed.
//! - The event is *parked*: it is stored in `parked_events`, to wait for a retry, for an earlier
//!   event or for a release with a handler. The parked loop takes the event from there.
//! - The event becomes a *dead letter*: it is stored in `dead_letters`, to wait for an operator.
//!
//! In all three cases the consumer commits first, and then acknowledges the message. An event that
//! must wait for an hour therefore holds no memory, no connection and no place in the prefetch
//! window during that hour.

// The path of an event, from the broker to its commit.
pub(crate) mod called_event;
mod commit;
pub(crate) mod handlers;
pub(crate) mod inbox;
pub(crate) mod limits;
mod ordering;
mod policy;
mod process;
mod pull;
pub(crate) mod step;

// What the subscription reads, and what watches the path.
mod counters;
pub(crate) mod durable;
pub(crate) mod filter;
mod restore_guard;
pub(crate) mod start;
pub(crate) mod subscription;
pub(crate) mod view;

// Beside the path: speed, events that must wait, and two releases that run side by side.
mod batching;
pub(crate) mod parking;
pub(crate) mod releases;

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use async_nats::jetstream::{self, AckKind};
use futures::FutureExt;
use futures::future::join_all;
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use self::filter::MessageFilter;
pub(crate) use self::handlers::Handlers;
use self::parking::parked_loop::ParkedLoop;
use self::process::Processor;
use self::pull::Pull;
pub use self::step::ConsumerError;
pub(crate) use self::step::Outcome;
pub(crate) use self::subscription::{Start, Subscription};
use crate::config::{Backoff, ConfigError, ConsumerConfig, MAX_PAUSE};
use crate::crash_point;
use crate::event::WireMessage;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;
use crate::outbox::admission::Decision;
use crate::telemetry::health::Health;
use crate::telemetry::metric::READING;
use crate::util::sync::resume_panic;
use crate::util::wakeup::Wakeup;

/// A message takes one slot of the prefetch window, and one more for each multiple of this size in
/// its payload. For example, a payload of 200 KiB takes four slots. The window therefore limits
/// memory as well as the number of messages.
const BYTES_PER_SLOT: usize = 64 * 1024;

/// The backoff after a failed fetch, and before the redelivery of a message that the consumer could
/// not process.
const RECONNECT: Backoff = Backoff {
    base: Duration::from_millis(100),
    max: MAX_PAUSE,
};

/// Reads the events of one stream, and applies them to one database. Any number of instances may
/// consume the same stream into the same database.
///
/// You usually let [`Runtime`](crate::Runtime) run the consumer, because the runtime also runs
/// retention and recovery.
#[derive(Clone)]
pub struct Consumer {
    processor: Arc<Processor>,
    health: Health,
    /// Notified after the ack of an event that was parked. If the subscription starts in the middle
    /// of the stream, an order's first message may be its event 3. The reconciler may then be able
    /// to tell that event 2 will never arrive, so that event 3 need not wait.
    pub(crate) wake_reconciler: Wakeup,
}

impl fmt::Debug for Consumer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Consumer")
            .field("subscription", &self.processor.consumer())
            .finish_non_exhaustive()
    }
}

impl Consumer {
    /// Creates a consumer whose inbox is in the database of `outbox`. Call this function inside a
    /// Tokio runtime, because the consumer spawns tasks.
    ///
    /// # Errors
    ///
    /// Fails if `config` is invalid, if `handlers` has two handlers for one event or does not say what
    /// it ignores, or if a projection does not start at the beginning of the stream.
    pub fn new(
        outbox: Outbox,
        subscription: Subscription,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        subscription.check(&handlers)?;
        let health = outbox.health.clone();
        let processor = Arc::new(Processor::new(outbox, subscription, handlers, config));
        Ok(Self {
            processor,
            health,
            wake_reconciler: Wakeup::default(),
        })
    }

    /// Consumes the stream until `shutdown` is cancelled, and retries after every failure. At the
    /// shutdown, the consumer finishes the calls that have started, and returns the other messages
    /// to the broker.
    pub async fn run(self, broker: Broker, shutdown: CancellationToken) {
        let mut tasks = JoinSet::new();
        let stop = async {
            shutdown.cancelled().await;
            // Give the current pull request time to expire. If the consumer abandoned the request,
            // the broker could still send messages to it, and would redeliver those messages only
            // after the ack wait.
            sleep(2 * pull::EXPIRY).await;
        };
        let fetch = async {
            tokio::select! {
                biased;
                () = stop => {}
                () = self.fetch_loop(&broker, &mut tasks) => {}
            }
        };
        tokio::join!(self.run_parked(&shutdown), fetch);
        tasks.join_all().await;
        broker.flush().await;
    }

    /// Processes `messages` as if the broker had delivered them, and returns their outcomes in the
    /// same order.
    ///
    /// # Errors
    ///
    /// Returns the error of the first message that has no outcome. The other messages are processed
    /// nevertheless.
    pub async fn deliver(&self, messages: &[WireMessage]) -> Result<Vec<Outcome>, ConsumerError> {
        let work: Vec<_> = messages
            .iter()
            .map(|message| self.processor.submit(message.clone(), None))
            .collect();
        join_all(work).await.into_iter().collect()
    }

    /// Processes one batch of the parked events that are due, and returns the number of those
    /// events. Retries need no token of the retry budget here, because you set the pace.
    pub async fn deliver_parked(&self) -> Result<usize, ConsumerError> {
        ParkedLoop::new(Arc::clone(&self.processor))
            .run_once()
            .await
    }

    pub(crate) fn subscription(&self) -> &Subscription {
        &self.processor.subscription
    }

    /// The names of the health components whose failure is cleared only when an event is processed.
    pub(crate) fn event_components(&self) -> Vec<String> {
        self.processor.event_components()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.processor.lines.is_empty()
    }

    pub(crate) fn wake_parked_loop(&self) {
        self.processor.wake_parked_loop().notify();
    }

    /// Fetches messages until the shutdown. After each error and each reconnect, the loop checks
    /// the durable consumer again, because the broker may have lost or changed it.
    async fn fetch_loop(&self, broker: &Broker, tasks: &mut JoinSet<()>) {
        // While we cannot read the stream, we cannot read our lag either, so only this gauge shows
        // that messages may be expiring.
        let is_reading =
            metrics::gauge!(READING, "consumer" => self.subscription().durable.clone());
        is_reading.set(0.0);
        // A copy of the database must not take the original's messages: see `recovery::peers`.
        let is_granted = |decision| decision == Decision::Granted;
        self.processor.admission().wait_for(is_granted).await;
        let window = Arc::new(Semaphore::new(self.processor.config.prefetch));
        let component = self.subscription().component();
        let mut failures = 0;
        while !self.processor.stopped.is_cancelled() {
            let connection = broker.connections().max(1);
            let fetch = async {
                let processor = &self.processor;
                let durable = durable::ensure(
                    processor.db(),
                    broker,
                    &processor.subscription,
                    &processor.config,
                )
                .await?;
                while !self.processor.stopped.is_cancelled() {
                    self.fetch(broker, &durable, &window, tasks).await?;
                    self.health.recover(&component);
                    is_reading.set(1.0);
                    failures = 0;
                }
                Ok(())
            };
            let result = tokio::select! {
                result = fetch => result,
                () = broker.connected_after(connection) => Ok(()),
            };
            is_reading.set(0.0);
            match result {
                // The client has reconnected, or the shutdown has begun. Neither is a failure.
                Ok(()) => continue,
                // The producer creates the stream when it starts, and may start after this service.
                // A missing stream is therefore not reported as a failure.
                Err(error @ BrokerError::NoStream(_)) => {
                    self.health.recover(&component);
                    if failures == 0 {
                        tracing::warn!(reason = %error, "the consumer waits for its stream");
                    }
                }
                error => self.health.report(&component, &error),
            }
            failures += 1;
            // Always wait at least the base delay. The broker reports that a durable consumer is
            // deleted before it has removed the durable's files, so creating the durable again at
            // once would be too early.
            sleep(RECONNECT.base + RECONNECT.delay(failures)).await;
        }
    }

    /// Pulls as many messages as the prefetch window has room for, and spawns a task for each.
    async fn fetch(
        &self,
        broker: &Broker,
        durable: &durable::Durable,
        window: &Arc<Semaphore>,
        tasks: &mut JoinSet<()>,
    ) -> Result<(), BrokerError> {
        let prefetch = self.processor.config.prefetch;
        // Wait until the window has room. Otherwise the pulled messages would lie in the NATS
        // client until their ack wait ran out, and the broker would send them again.
        drop(window.acquire().await);
        let mut pull = Pull::request(
            broker,
            self.subscription(),
            &durable.config,
            window.available_permits().min(prefetch.div_ceil(2)),
        )
        .await?;
        let mut filter =
            MessageFilter::new(self.processor.db(), self.subscription(), durable.start_time);
        while let Some((message, handle)) = pull.next().await? {
            if !filter
                .matches(&message)
                .await
                .map_err(BrokerError::request)?
            {
                handle.ack().await.map_err(BrokerError::request)?;
                continue;
            }
            crash_point!("consumer.after_fetch");
            let slots = prefetch.min(1 + message.payload.len() / BYTES_PER_SLOT);
            let permit = Arc::clone(window).acquire_many_owned(slots as u32).await;
            let work = self.clone().acknowledge_after(
                self.processor.submit(message, None),
                handle,
                durable.config.ack_wait,
            );
            tasks.spawn(async move {
                work.await;
                drop(permit);
            });
        }
        while let Some(task) = tasks.try_join_next() {
            resume_panic(task);
        }
        Ok(())
    }

    /// Acknowledges a message after its outcome is committed, and never before.
    ///
    /// If the ack came first, a crash between the ack and the commit would lose the event, because
    /// the broker never sends an acknowledged message again. With the commit first, the same crash
    /// only causes a redelivery, which the inbox recognises as a duplicate.
    async fn acknowledge_after(
        self,
        work: impl Future<Output = Result<Outcome, ConsumerError>>,
        handle: jetstream::Message,
        ack_wait: Duration,
    ) {
        let statistics = handle.context.client().statistics();
        let connection = || {
            statistics
                .connects
                .load(std::sync::atomic::Ordering::Relaxed)
        };
        let fetched_on = connection();
        let mut work = pin!(work);
        // The broker redelivers a message that is not acknowledged within `ack_wait`, and each
        // progress report restarts that timer. Without the reports, the broker would send a slow
        // event to another instance, which would repeat the external call.
        let result = loop {
            match timeout(ack_wait / 3, &mut work).await {
                Ok(result) => break result,
                Err(_) => drop(handle.ack_with(AckKind::Progress).await),
            }
        };
        let ack = match &result {
            // An ack names a message by its stream sequence. After a reconnect, the broker may have
            // restarted and may have another message at that sequence, and the ack would drop that
            // other message. So the consumer acknowledges only on the connection that delivered the
            // message, and otherwise asks for a redelivery with a negative ack.
            Ok(_) if connection() == fetched_on => AckKind::Ack,
            Ok(_) | Err(ConsumerError::Stopped) => AckKind::Nak(None),
            Err(_) => AckKind::Nak(Some(
                RECONNECT.delay(handle.info().map_or(1, |info| info.delivered as u32)),
            )),
        };
        self.processor.report("inbox", &result);
        if let Err(error) = handle.ack_with(ack).await {
            tracing::debug!(%error, "an ack was not sent; the broker redelivers the message");
        }
        if matches!(result, Ok(Outcome::Parked)) {
            self.wake_reconciler.notify();
        }
        crash_point!("consumer.after_acknowledge");
    }

    /// Runs the parked loop until `shutdown` is cancelled. This function also passes the shutdown
    /// on to the processor, which then starts no further call.
    pub(crate) async fn run_parked(&self, shutdown: &CancellationToken) {
        let stop = shutdown
            .cancelled()
            .map(|()| self.processor.stopped.cancel());
        tokio::join!(stop, ParkedLoop::new(Arc::clone(&self.processor)).run());
    }
}
