//! The durable consumer at the broker: made or brought up to date, and refused if the inbox would forget too soon.

use async_nats::jetstream::consumer::{self, AckPolicy, DeliverPolicy, pull};
use async_nats::jetstream::context::ConsumerInfoErrorKind;
use async_nats::jetstream::stream::ConsumerErrorKind;

use crate::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::config::{ConsumerConfig, at_least};
use crate::event::StreamSpec;
use crate::stream::{max_age, word};

/// A durable consumer, to pull from.
pub(crate) type PullConsumer = consumer::Consumer<pull::Config>;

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
        let jetstream = broker.jetstream(REQUEST_TIMEOUT);
        let stream = jetstream.get_stream_no_info(&self.stream.name).await.map_err(BrokerError::request)?;
        let info = stream.consumer_info(&self.durable).await.map_err(|error| match error.kind() {
            ConsumerInfoErrorKind::StreamNotFound => BrokerError::NoStream(self.stream.name.clone()),
            _ => BrokerError::request(error),
        })?;
        Ok((info.num_pending, info.num_ack_pending as u64))
    }

    /// Makes the durable consumer, or brings its settings up to date. Refuses an inbox that would forget an
    /// event while the stream can still deliver it.
    ///
    /// A durable consumer that is ahead of its stream would skip the next messages. It is replaced by a new one, which
    /// delivers the whole stream again; the inbox drops what it knows.
    pub(crate) async fn make_durable(
        &self,
        broker: &Broker,
        config: &ConsumerConfig,
    ) -> Result<PullConsumer, BrokerError> {
        let durable = self.make_or_update(broker, config).await?;
        if !self.is_ahead(broker).await? {
            return Ok(durable);
        }
        let (stream, consumer) = (&self.stream.name, &self.durable);
        tracing::warn!(stream, consumer, "the durable consumer is ahead of its stream; it begins again");
        let jetstream = broker.jetstream(REQUEST_TIMEOUT);
        jetstream.delete_consumer_from_stream(consumer, stream).await.map_err(BrokerError::request)?;
        self.make_or_update(broker, config).await
    }

    /// Whether the broker has delivered more than the stream holds, because the stream forgot its end or because an
    /// administrator reset the durable consumer.
    pub(crate) async fn is_ahead(&self, broker: &Broker) -> Result<bool, BrokerError> {
        let jetstream = broker.jetstream(REQUEST_TIMEOUT);
        let stream = jetstream.get_stream_no_info(&self.stream.name).await.map_err(BrokerError::request)?;
        // In this order, because the stream may grow between the two requests.
        let delivered = stream.consumer_info(&self.durable).await.map_err(BrokerError::request)?.delivered;
        let info = stream.get_info().await.map_err(BrokerError::request)?;
        Ok(delivered.stream_sequence > info.state.last_sequence)
    }

    async fn make_or_update(&self, broker: &Broker, config: &ConsumerConfig) -> Result<PullConsumer, BrokerError> {
        let stream = broker.stream(&self.stream.name).await?;
        let longest = max_age(&stream).saturating_add(config.retention.outbox);
        let bound = format!("max_age of stream {} plus OUTBOX_RETENTION", self.stream.name);
        at_least("INBOX_RETENTION", config.retention.inbox, &bound, longest)
            .map_err(|error| BrokerError::Misconfigured(error.to_string()))?;
        let refusal = match stream.create_consumer(self.settings(config)).await.map_err(|error| (error.kind(), error)) {
            Ok(durable) => return Ok(durable),
            Err((ConsumerErrorKind::JetStream(refusal), _)) => refusal,
            Err((_, error)) => return Err(BrokerError::request(error)),
        };
        // The broker changes every setting but these two, for which an operator must delete the consumer.
        let found = stream.consumer_info(&self.durable).await.map(|found| found.config);
        let found = found.map(|config| (word(config.deliver_policy), word(config.ack_policy)));
        let reason = match found {
            Ok((deliver, _)) if deliver != "all" => format!("deliver_policy is {deliver}, must be all"),
            Ok((_, ack)) if ack != "explicit" => format!("ack_policy is {ack}, must be explicit"),
            // Also if the consumer does not exist, because the broker refused to make it.
            _ => refusal.to_string(),
        };
        Err(BrokerError::Misconfigured(format!("consumer {} of stream {}: {reason}", self.durable, self.stream.name)))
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
            ..Default::default()
        }
    }
}
