//! What the broker knows of a service: its stream, and the consumers that matter to it.

use outbox_core::admin::{ConsumerStatus, StreamStatus, consumer_status, stream_status};
use outbox_core::{Broker, BrokerError, OutboxStream, REQUEST_TIMEOUT, StreamSpec, error_chain};
use serde::Serialize;

/// The stream of a service, and the consumers that matter to it.
#[derive(Debug, Default, Serialize)]
pub struct BrokerStatus {
    /// The stream that the service publishes to; `None` if the broker did not describe it.
    pub stream: Option<StreamStatus>,
    /// The service's own consumers, on other services' streams.
    pub consumes: Vec<ConsumerStatus>,
    /// What keeps the relay or a consumer from its work, and why the broker could not be asked.
    pub faults: Vec<String>,
}

impl BrokerStatus {
    /// The status if the broker does not answer.
    pub(crate) fn silent() -> Self {
        Self { faults: vec!["the broker does not answer".to_owned()], ..Self::default() }
    }

    /// The consumers of the service's stream, and the service's own.
    pub fn consumers(&self) -> impl Iterator<Item = &ConsumerStatus> {
        self.stream.iter().flat_map(|stream| &stream.consumers).chain(&self.consumes)
    }

    /// Asks the broker about the stream of a service, and about what the service consumes.
    pub(crate) async fn ask(broker: &Broker, stream: Option<StreamSpec>, subscriptions: &[(String, String)]) -> Self {
        let mut answer = Self::default();
        if let Err(error) = broker.connected().await {
            answer.faults.push(error_chain(&error));
            return answer;
        }
        if !broker.is_connected() {
            return Self::silent();
        }
        if let Some(stream) = stream {
            let stream = OutboxStream::existing(broker.clone(), stream, REQUEST_TIMEOUT);
            // The relay does not use a stream that would break the promise.
            if let Err(BrokerError::Misconfigured(reason)) = stream.ensure().await {
                answer.faults.push(reason);
            }
            match stream_status(broker, &stream.name().name).await {
                Ok(stream) => answer.stream = Some(stream),
                Err(error) => answer.faults.push(error_chain(&error)),
            }
        }
        for (durable, stream) in subscriptions {
            match consumer_status(broker, stream, durable).await {
                Ok(Some(consumer)) => answer.consumes.push(consumer),
                Ok(None) => answer.faults.push(format!("{durable} has no consumer on {stream}, and receives nothing")),
                Err(error) => {
                    answer.faults.push(format!("the consumer {durable} is not known: {}", error_chain(&error)))
                }
            }
        }
        answer
    }
}
