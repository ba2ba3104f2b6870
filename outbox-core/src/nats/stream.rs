//! The stream to which a service publishes its events: the last stop of an event on the producer's
//! side.
//!
//! This module creates the stream, and refuses a stream whose settings could lose events. It also
//! publishes single messages, and classifies each failure, so that the relay knows whether the
//! broker or the message is at fault.

use std::error::Error;
use std::str::FromStr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use async_nats::jetstream::context::{
    Context as JetStream, CreateStreamErrorKind, PublishError, PublishErrorKind,
};
use async_nats::jetstream::{self, ErrorCode, stream};
use async_nats::{HeaderMap, HeaderName, HeaderValue};

use super::validate;
pub(crate) use super::validate::enum_name;
use crate::config::StreamConfig;
use crate::crash_point;
use crate::event::{StreamSpec, WireMessage};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::subject;
use crate::telemetry::error_chain;

/// The stream that a service owns and publishes to.
#[derive(Debug, Clone)]
pub struct OutboxStream {
    broker: Broker,
    pub(crate) jetstream: JetStream,
    spec: StreamSpec,
    /// The settings with which to create the stream; `None` if this process must not create it.
    pub(crate) config: Option<StreamConfig>,
    /// Whether the relay may send atomic batches. Each check of the stream copies the stream's
    /// setting `allow_atomic` here, and a failed batch may turn the flag off until the next check.
    pub(crate) allows_atomic: Arc<AtomicBool>,
}

impl OutboxStream {
    /// Describes the stream of `spec`, without a request to the broker. If the stream does not
    /// exist, [`OutboxStream::ensure`] creates it with `config`. A publish waits up to
    /// `publish_timeout` for its ack.
    pub fn new(
        broker: Broker,
        spec: StreamSpec,
        config: StreamConfig,
        publish_timeout: Duration,
    ) -> Self {
        Self {
            config: Some(config),
            ..Self::existing(broker, spec, publish_timeout)
        }
    }

    /// Like `new`, but for a stream that this process must not create. `ensure` fails if the stream
    /// does not exist.
    pub fn existing(broker: Broker, spec: StreamSpec, publish_timeout: Duration) -> Self {
        Self {
            jetstream: broker.jetstream(publish_timeout),
            broker,
            spec,
            config: None,
            allows_atomic: Arc::default(),
        }
    }

    /// The stream's name, its subject prefix and the source of its events.
    pub fn spec(&self) -> &StreamSpec {
        &self.spec
    }

    /// The connection to the stream's broker.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Creates the stream if it is missing, validates the stream's settings, and returns the stream.
    /// This method changes no existing stream.
    ///
    /// # Errors
    /// [`BrokerError::Misconfigured`] if the settings could lose events, [`BrokerError::NoStream`]
    /// if the stream does not exist and must not be created, and [`BrokerError::Request`] if a
    /// request to the broker fails.
    pub async fn ensure(&self) -> Result<stream::Stream, BrokerError> {
        match self.broker.stream(&self.spec.name).await {
            Ok(stream) => return self.check(stream),
            Err(BrokerError::NoStream(_)) => {}
            Err(error) => return Err(error),
        }
        let Some(config) = &self.config else {
            return Err(BrokerError::NoStream(self.spec.name.clone()));
        };
        let created = self
            .broker
            .jetstream(REQUEST_TIMEOUT)
            .create_stream(self.settings(config))
            .await;
        match created.map_err(|error| (error.kind(), error)) {
            Ok(stream) => {
                tracing::info!(stream = self.spec.name, "created the stream");
                self.check(stream)
            }
            // Another instance has created the stream in the meantime, with other settings. Those
            // settings may be good enough, so check them.
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::STREAM_NAME_EXIST =>
            {
                self.check(self.broker.stream(&self.spec.name).await?)
            }
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED =>
            {
                let advice = "the broker is a single server, so STREAM_REPLICAS must be 1";
                Err(BrokerError::Misconfigured(advice.to_owned()))
            }
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::CLUSTER_NO_PEERS =>
            {
                Err(BrokerError::Misconfigured(format!(
                    "STREAM_REPLICAS is {}, but the cluster has fewer running servers with room for the stream: {cause}",
                    config.replicas
                )))
            }
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::STREAM_MAX_BYTES_REQUIRED =>
            {
                let advice = "the account requires a size for each stream, so set STREAM_MAX_BYTES";
                Err(BrokerError::Misconfigured(advice.to_owned()))
            }
            Err((_, error)) => Err(BrokerError::request(error)),
        }
    }

    fn settings(&self, config: &StreamConfig) -> stream::Config {
        stream::Config {
            name: self.spec.name.clone(),
            subjects: vec![self.spec.subjects()],
            storage: stream::StorageType::File,
            retention: stream::RetentionPolicy::Limits,
            // A full stream must refuse new events and keep the old ones. A refused event stays in
            // the outbox and is retried, but a dropped event may not have been consumed yet.
            discard: stream::DiscardPolicy::New,
            max_age: config.max_age,
            max_bytes: config.max_bytes.unwrap_or(-1),
            duplicate_window: config.duplicate_window,
            num_replicas: config.replicas,
            allow_atomic_publish: true,
            ..Default::default()
        }
    }

    fn check(&self, stream: stream::Stream) -> Result<stream::Stream, BrokerError> {
        let name = &self.spec.name;
        let config = &stream.cached_info().config;
        let misconfigured =
            |problem: String| BrokerError::Misconfigured(format!("stream {name}: {problem}"));
        self.allows_atomic
            .store(config.allow_atomic_publish, Ordering::Relaxed);
        validate::check(config).map_err(misconfigured)?;
        let subjects = self.spec.subjects();
        if !config
            .subjects
            .iter()
            .any(|filter| subject::covers(filter, &subjects))
        {
            return Err(misconfigured(format!(
                "subjects are {:?}, must contain {subjects}",
                config.subjects
            )));
        }
        Ok(stream)
    }

    /// Publishes one message and waits for the stream's ack. Treat the message as published only
    /// when you have the ack.
    ///
    /// After an error, or if you drop the future, the stream may have stored the message anyway. So
    /// retry with the same message id, which lets the broker drop the duplicate.
    pub async fn publish(&self, message: WireMessage) -> Result<Ack, PublishFailure> {
        let headers = wire_headers(&message)?;
        let sent = self
            .jetstream
            .publish_with_headers(message.subject, headers, message.payload)
            .await;
        let ack = sent.map_err(classify)?;
        crash_point!("relay.after_publish");
        let ack = ack.await.map_err(classify)?;
        // A message is routed by its subject, so another stream may have taken it. Our consumers
        // would never see the message there.
        if ack.stream != self.spec.name {
            let problem = format!("acknowledged by stream {}", ack.stream);
            return Err(PublishFailure::new(FailureKind::Unrecognised, problem));
        }
        Ok(Ack {
            stream_sequence: ack.sequence as i64,
            duplicate: ack.duplicate,
        })
    }
}

/// Returns how long the stream keeps a message. The broker writes zero for "for ever", which
/// becomes `Duration::MAX` here, so that ages can be compared.
pub fn max_age(stream: &stream::Stream) -> Duration {
    let max_age = stream.cached_info().config.max_age;
    if max_age.is_zero() {
        Duration::MAX
    } else {
        max_age
    }
}

pub(crate) fn wire_headers(message: &WireMessage) -> Result<HeaderMap, PublishFailure> {
    let mut headers = HeaderMap::new();
    for (name, value) in &message.headers {
        let refused = |error: &dyn Error| {
            PublishFailure::new(FailureKind::Permanent, format!("header {name}: {error}"))
        };
        headers.insert(
            HeaderName::from_str(name).map_err(|error| refused(&error))?,
            HeaderValue::from_str(value).map_err(|error| refused(&error))?,
        );
    }
    Ok(headers)
}

/// The stream's confirmation that it has stored a message.
#[derive(Debug)]
#[non_exhaustive]
pub struct Ack {
    /// The message's position in the stream.
    pub stream_sequence: i64,
    /// True if the stream had already stored a message with the same message id within its
    /// duplicate window, and so did not store this copy.
    pub duplicate: bool,
}

/// Why the stream did not acknowledge a message.
#[derive(Debug, thiserror::Error)]
#[error("{}", error_chain(&**source))]
#[non_exhaustive]
pub struct PublishFailure {
    /// Whether another attempt helps.
    pub kind: FailureKind,
    source: Box<dyn Error + Send + Sync>,
}

/// Whether another attempt to publish a message helps.
#[derive(Debug, Clone, Copy, PartialEq, Eq, strum::Display)]
#[strum(serialize_all = "snake_case")]
#[non_exhaustive]
pub enum FailureKind {
    /// No ack arrived in time. The stream may have stored the message, and another attempt may
    /// help.
    Timeout,
    /// The broker cannot take messages at the moment, for example because the stream is full. The
    /// message is not the cause, so another attempt may help.
    Transient,
    /// The broker will never accept this message, for example because the message is too large.
    Permanent,
    /// An error that this crate does not know, so either the broker or the message may be the
    /// cause. The relay retries the event, but only up to `max_attempts` attempts.
    Unrecognised,
}

impl FailureKind {
    /// Returns true if the broker is the cause, and not the message.
    pub fn is_transient(self) -> bool {
        matches!(self, Self::Timeout | Self::Transient)
    }
}

impl PublishFailure {
    pub(crate) fn new(kind: FailureKind, source: impl Into<Box<dyn Error + Send + Sync>>) -> Self {
        Self {
            kind,
            source: source.into(),
        }
    }
}

/// Returns the broker's own error behind a failed publish; `None` if the broker sent no error.
pub(crate) fn server_error(error: &dyn Error) -> Option<&jetstream::Error> {
    error.source()?.downcast_ref()
}

fn classify(error: PublishError) -> PublishFailure {
    if error
        .source()
        .is_some_and(<dyn Error>::is::<serde_json::Error>)
    {
        let problem = format!(
            "the reply is no ack, so another client may be answering on this subject: {error}"
        );
        return PublishFailure::new(FailureKind::Transient, problem);
    }
    let server_error = server_error(&error).cloned();
    let kind = match error.kind() {
        PublishErrorKind::TimedOut => FailureKind::Timeout,
        PublishErrorKind::StreamNotFound
        | PublishErrorKind::BrokenPipe
        | PublishErrorKind::MaxAckPending => FailureKind::Transient,
        PublishErrorKind::MaxPayloadExceeded => FailureKind::Permanent,
        _ => server_error
            .as_ref()
            .map_or(FailureKind::Transient, |server_error| {
                kind_of(server_error.error_code())
            }),
    };
    // Report the server's error if there is one, because it is more specific than the client's.
    server_error.map_or_else(
        || PublishFailure::new(kind, error),
        |server_error| PublishFailure::new(kind, server_error),
    )
}

/// Classifies a code from nats-server's errors.json.
fn kind_of(code: ErrorCode) -> FailureKind {
    match code {
        // The stream is full and refuses new messages, or too many messages are waiting for the
        // disk.
        ErrorCode::STREAM_STORE_FAILED
        | ErrorCode::STREAM_TOO_MANY_REQUESTS
        // The server or its disk is full, or the cluster has no leader for the stream at the
        // moment.
        | ErrorCode::ACCOUNT_RESOURCES_EXCEEDED
        | ErrorCode::INSUFFICIENT_RESOURCES
        | ErrorCode::STORAGE_RESOURCES_EXCEEDED
        | ErrorCode::MEMORY_RESOURCES_EXCEEDED
        | ErrorCode::CLUSTER_NOT_AVAILABLE
        | ErrorCode::CLUSTER_NO_PEERS
        | ErrorCode::JETSTREAM_NOT_ENABLED
        | ErrorCode::STREAM_NOT_FOUND
        | ErrorCode::STREAM_OFFLINE
        // The broker is storing the same message id at this moment.
        | ErrorCode::STREAM_DUPLICATE_MESSAGE_CONFLICT => FailureKind::Transient,
        ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM | ErrorCode::STREAM_HEADER_EXCEEDS_MAXIMUM => FailureKind::Permanent,
        _ => FailureKind::Unrecognised,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_full_stream_is_transient_and_an_oversized_message_is_permanent() {
        assert_eq!(
            kind_of(ErrorCode::STREAM_STORE_FAILED),
            FailureKind::Transient
        );
        assert_eq!(
            kind_of(ErrorCode::STREAM_TOO_MANY_REQUESTS),
            FailureKind::Transient
        );
        assert_eq!(
            kind_of(ErrorCode::STREAM_MESSAGE_EXCEEDS_MAXIMUM),
            FailureKind::Permanent
        );
        assert_eq!(kind_of(ErrorCode(19999)), FailureKind::Unrecognised);
    }
}
