//! Checks that the broker's durable consumer delivers every message.

use async_nats::jetstream::consumer::Info;

use crate::consumer::{Consumer, durable};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::outbox::Outbox;
use crate::recovery::check::{ReconcileError, clear_stale_failures};

pub struct DurableCheck {
    outbox: Outbox,
    broker: Broker,
    consumer: Consumer,
    /// How many deliveries the durable had made at the last pass.
    deliveries: u64,
}

impl DurableCheck {
    pub fn new(outbox: Outbox, broker: Broker, consumer: Consumer) -> Self {
        Self {
            outbox,
            broker,
            consumer,
            deliveries: 0,
        }
    }

    /// Deletes a durable that is ahead of its stream, so that the fetch loop creates a new one. For
    /// example, the durable has delivered message 100, and the stream has lost everything after 90.
    /// The next ten messages would get the sequences 91 to 100, and the durable would skip them.
    ///
    /// Fails if an administrator has created the durable, because the library never changes such a
    /// one.
    pub async fn delete(&self, info: &Info) -> Result<(), BrokerError> {
        let (reader, stream) = (&info.name, &info.stream_name);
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
        self.broker
            .jetstream(REQUEST_TIMEOUT)
            .delete_consumer_from_stream(reader, stream)
            .await
            .map(drop)
            .map_err(BrokerError::request)
    }

    /// Updates the consumer's health, and fails if the durable has a setting under which it skips
    /// messages. The checkpoint would otherwise follow the ack floor past those messages.
    pub async fn run(&mut self, durable: &Info) -> Result<(), ReconcileError> {
        self.report_stall(durable);
        durable::check(durable, self.consumer.subscription(), &self.broker)
            .map_err(BrokerError::Misconfigured)?;
        // If an event failed here and another instance has finished it, this instance still reports
        // the failure. So clear the failure once nothing is in flight or waits for a retry.
        if durable.num_ack_pending == 0 {
            let parked = sqlx::query(ANY_RETRY).bind(&durable.name);
            clear_stale_failures(&self.outbox, &self.consumer.event_components(), parked).await?;
        }
        Ok(())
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

/// Returns a row if the subscription $1 has an event that waits for a retry.
const ANY_RETRY: &str =
    "SELECT FROM parked_events WHERE consumer = $1 AND reason = 'retry' ORDER BY parked_at LIMIT 1";
