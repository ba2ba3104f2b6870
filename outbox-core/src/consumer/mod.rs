//! The consumer's loops: one for the messages of the stream, one for the parked events, and one that notices if the broker
//! delivers nothing.
//!
//! `pull` fetches messages and acknowledges them; the steps between are in `delivery`. An event that cannot take
//! effect now is parked in the database; an event that never can is a dead letter there. The loop acknowledges the
//! message in every case, and never before the commit.

use std::sync::Arc;
use std::time::Duration;

use tokio_util::sync::CancellationToken;
use tokio_util::task::AbortOnDropHandle;

use crate::broker::{Broker, BrokerError};
use crate::config::{Backoff, MAX_PAUSE};
use crate::handler::BatchHandler;
use crate::health::Health;

// The way of an event.
mod apply;
mod dead_letters;
mod decode;
mod delivery;
mod inbox;
mod item;
mod parking;
mod pull;

// What may go wrong around it.
mod catch_up;
mod durable;
mod outage;
mod subscriptions;
mod unread;
mod watch;

use catch_up::{CaughtUp, NotReady};
use durable::PullConsumer;

pub use delivery::Consumer;
pub use durable::Subscription;
pub use item::{ConsumerError, Delivery};
pub use parking::holds_earlier_event;
pub use subscriptions::{subscriptions, write_subscriptions};

/// How often the consumer looks for parked events that are due.
const PARKED_POLL: Duration = Duration::from_secs(1);

/// The waits for a stream that does not exist, and after a pull that broke.
const STREAM_RETRY: Backoff = Backoff { base: Duration::from_millis(100), max: MAX_PAUSE };

impl<H: BatchHandler> Consumer<H> {
    /// Consumes from `broker` until `shutdown`, then finishes the batch in hand. Tries again after every
    /// failure. If the stream or the durable consumer has settings that would break the promise, `health` shows
    /// this subscription as failed until an operator corrects them.
    pub async fn run(mut self, broker: Broker, health: Health, shutdown: CancellationToken) {
        self.health = health;
        let consumer = Arc::new(self);
        tokio::join!(
            consumer.run_stream(&broker, &shutdown),
            consumer.run_parked(&shutdown),
            shutdown.run_until_cancelled(consumer.watch_deliveries(&broker)),
        );
        broker.flush().await;
    }

    async fn run_parked(&self, shutdown: &CancellationToken) {
        let part = format!("parked events of {}", self.health_part());
        let poll = PARKED_POLL.min(self.config.backoff.max);
        let mut most = self.config.batch;
        while shutdown.run_until_cancelled(tokio::time::sleep(poll)).await.is_some() {
            loop {
                let result = self.handle_parked(most).await;
                self.health.report(&part, &result);
                let Ok((handled, woken)) = result else {
                    self.interrupted.note();
                    // As with messages.
                    most = (most / 2).max(1);
                    break;
                };
                if !handled.is_empty() {
                    self.report_outage();
                }
                // In an outage, one batch in each turn is enough to notice its end.
                let has_more = woken > 0 || handled.len() == most;
                most = self.config.batch.min(2 * most);
                if !has_more || self.failures() > 0 || shutdown.is_cancelled() {
                    break;
                }
            }
        }
    }

    async fn run_stream(self: &Arc<Self>, broker: &Broker, shutdown: &CancellationToken) {
        let part = self.health_part();
        let mut failures = 0;
        let mut last_said = String::new();
        let mut has_consumed = false;
        loop {
            self.interrupted.note();
            let connection = broker.connections();
            let Some(ready) = shutdown.run_until_cancelled(self.make_ready(broker)).await else { return };
            match ready {
                Ok((durable, caught_up)) => {
                    failures = 0;
                    last_said.clear();
                    self.health.recover(&part);
                    // The client may report its first connection late. Wait, so that it does not count as a new one.
                    broker.connected_after(0).await;
                    // At the start nothing is unread: the broker redelivers what another process has lost.
                    let is_read = !has_consumed || self.deliver_unread(broker, &durable, shutdown).await.is_ok();
                    // Without the right to read stored messages, a small pull loses little.
                    let most = if is_read { self.config.batch } else { 1 };
                    // A task of its own, because it may hold locks that the batches in hand wait for.
                    let (consumer, watched) = (Arc::clone(self), broker.clone());
                    let gone_back = AbortOnDropHandle::new(tokio::spawn(async move {
                        consumer.until_a_store_may_have_gone_back(&watched, connection.max(1), caught_up).await;
                    }));
                    self.consume(broker, most, gone_back, shutdown).await;
                    has_consumed = true;
                }
                Err(error) => {
                    failures += 1;
                    let reason = error.to_string();
                    // The other service makes its stream when it starts. Until then, nothing waits there.
                    match error {
                        NotReady::Broker(BrokerError::NoStream(_)) => self.health.recover(&part),
                        _ => self.health.fail(&part, &*reason),
                    }
                    if last_said != reason {
                        tracing::warn!(reason, "the consumer waits for its stream");
                        last_said = reason;
                    }
                }
            }
            let wait = STREAM_RETRY.delay(failures);
            shutdown.run_until_cancelled(tokio::time::sleep(wait)).await;
        }
    }

    async fn make_ready(&self, broker: &Broker) -> Result<(PullConsumer, CaughtUp), NotReady> {
        let durable = self.subscription.make_durable(broker, &self.config).await?;
        Ok((durable, self.catch_up(broker).await?))
    }

    /// One part for each subscription, so that consumers in one process do not overwrite each other's reason.
    fn health_part(&self) -> String {
        format!("consumer {} of {}", self.subscription.durable, self.subscription.stream.name)
    }
}
