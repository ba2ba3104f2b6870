//! The status of a service, from its database and the broker.

use std::time::Duration;

use outbox_core::nats::{BrokerError, OutboxStream, REQUEST_TIMEOUT};
use outbox_core::telemetry::error_chain;
use outbox_core::{Broker, StreamSpec};
use serde::Serialize;
use tokio::time::timeout;

use crate::admin::{
    self, ConsumerStatus, Operator, OperatorError, Status, StreamStatus, consumer_status,
    stream_status,
};
use crate::problems::{Problem, problems};

/// The status of one service.
#[derive(Debug, Serialize)]
#[allow(missing_docs)]
pub struct ServiceStatus {
    #[serde(flatten)]
    pub database: Status,
    pub broker: BrokerStatus,
    pub problems: Vec<Problem>,
}

impl ServiceStatus {
    /// Reads the status. An unreachable broker is one of its problems, not an error.
    pub async fn load(
        operator: &Operator,
        broker: &Broker,
        broker_timeout: Duration,
    ) -> Result<Self, OperatorError> {
        let database = admin::status(operator).await?;
        let stream = if database.stream.is_some() {
            Some(operator.source().await?)
        } else {
            None
        };
        let broker = timeout(
            broker_timeout,
            BrokerStatus::load(broker, stream, &database.subscriptions),
        )
        .await
        .unwrap_or_else(|_| BrokerStatus::unreachable());
        let problems = problems(&database, &broker.errors, broker.consumers());
        Ok(Self {
            database,
            broker,
            problems,
        })
    }
}

#[derive(Debug, Default, Serialize)]
pub struct BrokerStatus {
    /// The stream that the service publishes to.
    pub stream: Option<StreamStatus>,
    /// The service's own consumers, on other services' streams.
    pub consumes: Vec<ConsumerStatus>,
    pub errors: Vec<String>,
}

impl BrokerStatus {
    fn unreachable() -> Self {
        Self {
            errors: vec!["the broker does not respond".to_owned()],
            ..Self::default()
        }
    }

    /// The consumers of the service's stream, and the service's own.
    pub fn consumers(&self) -> impl Iterator<Item = &ConsumerStatus> {
        let of_other_streams = self.consumes.iter().filter(|own| {
            self.stream
                .as_ref()
                .is_none_or(|stream| stream.name != own.stream)
        });
        self.stream
            .iter()
            .flat_map(|stream| &stream.consumers)
            .chain(of_other_streams)
    }

    async fn load(
        broker: &Broker,
        stream: Option<StreamSpec>,
        subscriptions: &[(String, String)],
    ) -> Self {
        let mut status = Self::default();
        if let Err(error) = broker.connected().await {
            status.errors.push(OperatorError::from(error).to_string());
            return status;
        }
        if !broker.is_connected() {
            return Self::unreachable();
        }
        if let Some(stream) = stream {
            let stream = OutboxStream::existing(broker.clone(), stream, REQUEST_TIMEOUT);
            // The relay does not use a stream that could lose events.
            if let Err(BrokerError::Misconfigured(reason)) = stream.ensure().await {
                status.errors.push(reason);
            }
            match stream_status(broker, &stream.spec().name).await {
                Ok(stream) => {
                    for consumer in &stream.silent_consumers {
                        status.errors.push(format!(
                            "the consumer {consumer} of {} does not respond: check that all servers of the broker are up",
                            stream.name
                        ));
                    }
                    status.stream = Some(stream);
                }
                Err(error) => status.errors.push(error_chain(&error)),
            }
        }
        for (durable, stream) in subscriptions {
            match consumer_status(broker, stream, durable).await {
                Ok(Some(consumer)) => status.consumes.push(consumer),
                Ok(None) => status.errors.push(format!(
                    "{durable} has no consumer on {stream}, and receives nothing"
                )),
                Err(error) => status.errors.push(format!(
                    "cannot read the state of the consumer {durable}: {}",
                    error_chain(&error)
                )),
            }
        }
        status
    }
}
