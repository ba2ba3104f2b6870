//! The consumer: applies each event of a stream once, in the order of its aggregate.
//!
//! Each message is a task that is ordered only behind the previous event of its aggregate, as in
//! the key ordering of Confluent's Parallel Consumer. This file fetches and acknowledges; `process`
//! has the steps between.
//!
//! ```text
//!            pull                        one task for each event
//! broker ----------> fetch loop --spawn--> 1. wait for the previous event of the aggregate
//!   ^                (Semaphore:   +-----> 2. look it up <---mpsc, oneshot---> lookup batcher
//!   |                 prefetch)    |       3. make the external call, if any
//!   |                              |       4. commit <-------mpsc, oneshot---> commit batcher
//!   +------- ack ------------------|------ 5. done: applied, parked or a dead letter
//!                                spawn                           |
//!                                  |                             v
//!                             parked loop <----- claim ---- parked_events
//!                                  ^
//!                                  +-- Wakeup: a commit has made a parked event due
//! ```
//!
//! The two batchers are tasks too. Each turns the concurrent calls of many events into one
//! statement or one transaction.
//!
//! Each of the three outcomes is a commit, and the broker gets its ack after it. An event that must
//! wait therefore holds no memory, no connection and no place in the prefetch window.

mod aggregate_batch;
mod commit;
pub(crate) mod durable;
pub(crate) mod epoch;
pub(crate) mod filter;
pub(crate) mod inbox;
pub(crate) mod limits;
mod ordering;
mod parked_loop;
pub(crate) mod parking;
mod policy;
mod process;
mod pull;
mod queues;
pub(crate) mod registration;
pub(crate) mod registry;
pub(crate) mod subscription;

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
pub(crate) use self::inbox::Outcome;
use self::parked_loop::ParkedLoop;
pub use self::process::ConsumerError;
use self::process::Processor;
use self::pull::Pull;
pub(crate) use self::registry::Handlers;
pub(crate) use self::subscription::{Start, Subscription};
use crate::config::{Backoff, ConfigError, ConsumerConfig, MAX_PAUSE, ensure};
use crate::crash_point;
use crate::event::WireMessage;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::Outbox;
use crate::relay::wakeup::Wakeup;
use crate::telemetry::health::Health;
use crate::util::sync::resume_panic;

/// A message takes one more slot of the prefetch window for each multiple of this size, which
/// bounds memory.
const BYTES_PER_SLOT: usize = 64 * 1024;

const RECONNECT: Backoff = Backoff {
    base: Duration::from_millis(100),
    max: MAX_PAUSE,
};

/// Consumes one stream into one database. Any number of instances may share both.
///
/// [`Runtime`](crate::Runtime) runs it together with retention and recovery.
#[derive(Clone)]
pub struct Consumer {
    processor: Arc<Processor>,
    health: Health,
    /// Notified after the ack of a parked event.
    pub(crate) parked: Wakeup,
}

impl Consumer {
    /// A consumer whose inbox is in the database of `outbox`. Call it inside a Tokio runtime.
    pub fn new(
        outbox: Outbox,
        subscription: Subscription,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        handlers.check()?;
        let is_complete =
            subscription.projection_tables.is_empty() || subscription.start == Start::Beginning;
        ensure(is_complete, "a projection must start at the beginning")?;
        let health = outbox.health.clone();
        let processor = Arc::new(Processor::new(outbox, subscription, handlers, config));
        Ok(Self {
            processor,
            health,
            parked: Wakeup::default(),
        })
    }

    /// Consumes until `shutdown`, and retries after every failure. Then it finishes the calls in
    /// flight and returns the other messages to the broker.
    pub async fn run(self, broker: Broker, shutdown: CancellationToken) {
        self.run_after(async {}, broker, shutdown).await
    }

    /// Like [`run`](Self::run), but fetches nothing from the broker before `start` completes.
    pub(crate) async fn run_after(
        self,
        start: impl Future<Output = ()>,
        broker: Broker,
        shutdown: CancellationToken,
    ) {
        let mut tasks = JoinSet::new();
        let stop = async {
            shutdown.cancelled().await;
            // A message that is sent to an abandoned pull is redelivered only after the ack wait.
            sleep(2 * pull::EXPIRY).await;
        };
        let fetch = async {
            tokio::select! {
                biased;
                () = stop => {}
                () = start.then(|()| self.fetch_loop(&broker, &mut tasks)) => {}
            }
        };
        tokio::join!(self.run_parked(&shutdown), fetch);
        tasks.join_all().await;
        broker.flush().await;
    }

    /// Processes messages as if the broker had delivered them, and returns their outcomes in the
    /// same order.
    pub async fn deliver(&self, messages: &[WireMessage]) -> Result<Vec<Outcome>, ConsumerError> {
        let work: Vec<_> = messages
            .iter()
            .map(|message| self.processor.submit(message.clone(), None))
            .collect();
        join_all(work).await.into_iter().collect()
    }

    /// Processes one batch of the parked events that are due, and returns their number. The caller
    /// sets the pace, so retries need no token of the retry budget.
    pub async fn deliver_parked(&self) -> Result<usize, ConsumerError> {
        ParkedLoop::new(Arc::clone(&self.processor))
            .run_once()
            .await
    }

    pub(crate) fn subscription(&self) -> &Subscription {
        &self.processor.subscription
    }

    /// The health components that only a processed event can clear.
    pub(crate) fn event_components(&self) -> Vec<String> {
        self.processor.event_components()
    }

    pub(crate) fn is_idle(&self) -> bool {
        self.processor.queues.is_empty()
    }

    pub(crate) fn wake_parked_loop(&self) {
        self.processor.parked_due().notify();
    }

    async fn fetch_loop(&self, broker: &Broker, tasks: &mut JoinSet<()>) {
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
                    failures = 0;
                }
                Ok(())
            };
            let result = tokio::select! {
                result = fetch => result,
                () = broker.connected_after(connection) => Ok(()),
            };
            match result {
                // A new connection, or the shutdown.
                Ok(()) => continue,
                // Its producer creates the stream when it starts.
                Err(error @ BrokerError::NoStream(_)) => {
                    self.health.recover(&component);
                    if failures == 0 {
                        tracing::warn!(reason = %error, "the consumer waits for its stream");
                    }
                }
                error => self.health.report(&component, &error),
            }
            failures += 1;
            // Never at once: the broker reports the deletion of a durable before it has removed its
            // files.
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
        // Waits for room. A pull without room would hold messages in the client, where their ack
        // wait runs out.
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
    /// With the ack first, a crash between the two would lose the event, because the broker never
    /// sends it again. In this order, the same crash only causes a duplicate, which the inbox
    /// recognises.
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
        // Without these progress reports, the broker would send a slow event to another instance,
        // which repeats its call.
        let result = loop {
            match timeout(ack_wait / 3, &mut work).await {
                Ok(result) => break result,
                Err(_) => drop(handle.ack_with(AckKind::Progress).await),
            }
        };
        let ack = match &result {
            // A restarted broker may have another message at this sequence.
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
            self.parked.notify();
        }
        crash_point!("consumer.after_acknowledge");
    }

    /// Processes parked events until `shutdown`, which also stops the processor.
    pub(crate) async fn run_parked(&self, shutdown: &CancellationToken) {
        let stop = shutdown
            .cancelled()
            .map(|()| self.processor.stopped.cancel());
        tokio::join!(stop, ParkedLoop::new(Arc::clone(&self.processor)).run());
    }
}
