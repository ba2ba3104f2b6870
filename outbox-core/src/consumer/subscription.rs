//! The durable consumer at the broker: its name and its settings.

use async_nats::jetstream::consumer::{self, AckPolicy, DeliverPolicy, IntoConsumerConfig, pull};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::ConsumerErrorKind;

use crate::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::config::{ConsumerConfig, at_least};
use crate::event::StreamSpec;
use crate::stream::{enum_name, max_age};

/// Which stream a consumer reads, and under which name.
///
/// The name keys all that the inbox stores. Two subscriptions of one database must not share it, because each
/// would take the other's parked events. So a service that consumes one stream uses its own name, and gives
/// every other subscription a [suffix](Subscription::with_suffix). Two databases at one broker must not share it either,
/// because each would get only a part of the events. Changing the name later means an empty inbox:
/// every event of the stream would take effect once more.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Subscription {
    /// The stream to read.
    pub stream: StreamSpec,
    /// The name of the durable consumer, and of the consumer in the inbox.
    pub durable: String,
}

impl Subscription {
    /// `stream`, under the name of the consuming service.
    pub fn new(stream: StreamSpec, service: impl Into<String>) -> Self {
        Self { stream, durable: service.into() }
    }

    /// Appends `-<suffix>` to the name, for a second subscription of the same service.
    #[must_use]
    pub fn with_suffix(mut self, suffix: &str) -> Self {
        self.durable = format!("{}-{suffix}", self.durable);
        self
    }

    /// How many messages the broker has not delivered yet, and how many deliveries the consumer has not
    /// acknowledged yet.
    pub async fn lag(&self, broker: &Broker) -> Result<(u64, u64), BrokerError> {
        let info = self.info(broker).await?;
        Ok((info.num_pending, info.num_ack_pending as u64))
    }

    pub(crate) async fn info(&self, broker: &Broker) -> Result<consumer::Info, BrokerError> {
        let jetstream = broker.jetstream(REQUEST_TIMEOUT);
        let stream = jetstream.get_stream_no_info(&self.stream.name).await.map_err(BrokerError::request)?;
        broker.repeat_if_lost(|| stream.consumer_info(&self.durable)).await.map_err(|error| match error.kind() {
            ConsumerInfoErrorKind::StreamNotFound => BrokerError::NoStream(self.stream.name.clone()),
            _ => BrokerError::request(error),
        })
    }

    /// The name of this subscription in health reports.
    pub(crate) fn component(&self) -> String {
        format!("consumer {} of {}", self.durable, self.stream.name)
    }

    /// Creates or updates the durable consumer. Refuses an inbox retention that ends while an event can still be delivered.
    pub(crate) async fn ensure_durable(&self, broker: &Broker, config: &ConsumerConfig) -> Result<(), BrokerError> {
        let stream = broker.stream(&self.stream.name).await?;
        let longest = max_age(&stream).saturating_add(config.retention.outbox);
        let bound = format!("max_age of stream {} plus OUTBOX_RETENTION", self.stream.name);
        at_least("INBOX_RETENTION", config.retention.inbox, &bound, longest)
            .map_err(|error| BrokerError::Misconfigured(error.to_string()))?;
        let refusal = match stream.create_consumer(self.settings(config)).await.map_err(|error| (error.kind(), error)) {
            Ok(_) => return Ok(()),
            Err((ConsumerErrorKind::JetStream(refusal), _)) => refusal,
            Err((_, error)) => return Err(BrokerError::request(error)),
        };
        let found = stream.consumer_info(&self.durable).await.map(|found| found.config);
        // The broker cannot update a durable whose files an earlier deletion has removed, but it still delivers from it.
        if found.as_ref().is_ok_and(|found| self.is_up_to_date(found, config)) {
            return Ok(());
        }
        // The broker changes every setting but these two, for which an operator must delete the consumer.
        let found = found.map(|config| (enum_name(config.deliver_policy), enum_name(config.ack_policy)));
        let reason = match found {
            Ok((deliver, _)) if deliver != "all" => format!("deliver_policy is {deliver}, must be all"),
            Ok((_, ack)) if ack != "explicit" => format!("ack_policy is {ack}, must be explicit"),
            // Also if the consumer does not exist, because the broker refused to make it.
            _ => refusal.to_string(),
        };
        Err(BrokerError::Misconfigured(format!("consumer {} of stream {}: {reason}", self.durable, self.stream.name)))
    }

    fn is_up_to_date(&self, found: &consumer::Config, config: &ConsumerConfig) -> bool {
        // The broker fills these in.
        let consumer::Config { name, max_waiting, metadata, .. } = found.clone();
        *found == consumer::Config { name, max_waiting, metadata, ..self.settings(config).into_consumer_config() }
    }

    fn settings(&self, config: &ConsumerConfig) -> pull::Config {
        pull::Config {
            durable_name: Some(self.durable.clone()),
            filter_subject: self.stream.subjects(),
            deliver_policy: DeliverPolicy::All,
            ack_policy: AckPolicy::Explicit,
            ack_wait: config.ack_wait,
            // The inbox, not the broker, decides when to give up.
            max_deliver: -1,
            // Each instance has its prefetch window. The broker's default of 1,000 would cap the calls of all together.
            max_ack_pending: -1,
            ..Default::default()
        }
    }
}
