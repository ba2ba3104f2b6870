//! Creates, validates and publishes to a service's stream.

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
use crate::config::{StreamConfig, at_least};
use crate::crash_point;
use crate::event::{StreamSpec, WireMessage};
use crate::nats::broker::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::nats::subject;
use crate::telemetry::health::error_chain;

/// The stream that a service owns and publishes to.
#[derive(Debug, Clone)]
pub struct OutboxStream {
    broker: Broker,
    pub(crate) jetstream: JetStream,
    spec: StreamSpec,
    /// `None` if this process must not create the stream.
    config: Option<StreamConfig>,
    /// The stream had `allow_atomic` at its last check, and no batch has failed since.
    pub(crate) allows_atomic: Arc<AtomicBool>,
}

impl OutboxStream {
    /// The stream of `spec`. [`OutboxStream::ensure`] creates it with `config` if it does not
    /// exist. A publish waits `publish_timeout` for its ack.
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

    /// The stream of `spec`, which must exist.
    pub fn existing(broker: Broker, spec: StreamSpec, publish_timeout: Duration) -> Self {
        Self {
            jetstream: broker.jetstream(publish_timeout),
            broker,
            spec,
            config: None,
            allows_atomic: Arc::default(),
        }
    }

    /// The stream's names.
    pub fn spec(&self) -> &StreamSpec {
        &self.spec
    }

    /// The connection to the stream's broker.
    pub fn broker(&self) -> &Broker {
        &self.broker
    }

    /// Creates the stream if it is missing, and validates it. Never changes an existing one.
    ///
    /// # Errors
    /// [`BrokerError::Misconfigured`] if the stream would lose events; [`BrokerError::NoStream`] if
    /// it does not exist and must not be created; [`BrokerError::Request`].
    pub async fn ensure(&self) -> Result<(), BrokerError> {
        match self.broker.stream(&self.spec.name).await {
            Ok(stream) => return self.check(&stream),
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
                self.check(&stream)
            }
            // Another replica was faster, with other settings. Check those.
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::STREAM_NAME_EXIST =>
            {
                self.check(&self.broker.stream(&self.spec.name).await?)
            }
            Err((CreateStreamErrorKind::JetStream(cause), _))
                if cause.error_code() == ErrorCode::STREAM_REPLICAS_NOT_SUPPORTED =>
            {
                let advice = "the broker is a single server, so STREAM_REPLICAS must be 1";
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
            // Refuse new events rather than drop old ones: a refused event stays in the outbox.
            discard: stream::DiscardPolicy::New,
            max_age: config.max_age,
            max_bytes: config.max_bytes.unwrap_or(-1),
            duplicate_window: config.duplicate_window,
            num_replicas: config.replicas,
            allow_atomic_publish: true,
            ..Default::default()
        }
    }

    fn check(&self, stream: &stream::Stream) -> Result<(), BrokerError> {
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
        let Some(settings) = &self.config else {
            return Ok(());
        };
        if config.num_replicas < settings.replicas {
            let replicas = config.num_replicas;
            let wanted = settings.replicas;
            return Err(misconfigured(format!(
                "num_replicas is {replicas}, must be at least STREAM_REPLICAS ({wanted})"
            )));
        }
        at_least(
            "max_age",
            max_age(stream),
            "STREAM_MAX_AGE",
            settings.max_age,
        )
        .map_err(|error| misconfigured(error.to_string()))
    }

    /// Publishes one message and waits for the stream's ack. Only the ack counts as published.
    ///
    /// After an error or a cancellation the message may be stored, so retry with the same message
    /// id.
    pub async fn publish(&self, message: WireMessage) -> Result<Ack, PublishFailure> {
        let headers = wire_headers(&message)?;
        let sent = self
            .jetstream
            .publish_with_headers(message.subject, headers, message.payload)
            .await;
        let ack = sent.map_err(classify)?;
        crash_point!("relay.after_publish");
        let ack = ack.await.map_err(classify)?;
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

/// How long the stream keeps a message; the broker writes zero for "for ever".
pub(crate) fn max_age(stream: &stream::Stream) -> Duration {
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

/// A publish acknowledgement.
#[derive(Debug)]
#[non_exhaustive]
pub struct Ack {
    /// The message's stream sequence.
    pub stream_sequence: i64,
    /// The stream had the message before, under the same message id and within its duplicate
    /// window.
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
    /// No ack in time; another attempt may help.
    Timeout,
    /// Another attempt may help; the message is not the cause.
    Transient,
    /// The broker will never accept this message.
    Permanent,
    /// An unknown error.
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

/// The broker's own error behind a failed publish, if the broker has responded.
pub(crate) fn server_error(error: &dyn Error) -> Option<&jetstream::Error> {
    error.source()?.downcast_ref()
}

fn classify(error: PublishError) -> PublishFailure {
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
    // The server's error is more specific than the client's.
    server_error.map_or_else(
        || PublishFailure::new(kind, error),
        |server_error| PublishFailure::new(kind, server_error),
    )
}

/// Classifies a code from nats-server's errors.json.
fn kind_of(code: ErrorCode) -> FailureKind {
    match code {
        // The stream is full and refuses new messages, or too many of them wait for its disk.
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
