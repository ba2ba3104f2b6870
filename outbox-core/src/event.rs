//! Events, envelopes and messages.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sqlx::FromRow;
use uuid::Uuid;

/// A fact about one aggregate, such as "the order was created".
///
/// A producer implements it with `Serialize`, and a consumer with `Deserialize` for its own view of
/// the payload. The constants are the contract with consumers: never change a name.
/// `docs/events.md` says how a payload may change.
///
/// # Examples
///
/// ```
/// #[derive(serde::Serialize)]
/// struct OrderPaid {
///     order_id: i64,
/// }
///
/// impl outbox_core::DomainEvent for OrderPaid {
///     const AGGREGATE: &'static str = "order";
///     const TYPE: &'static str = "OrderPaid";
/// }
/// ```
pub trait DomainEvent {
    /// The kind of aggregate, such as `order`.
    const AGGREGATE: &'static str;
    /// The event type, such as `OrderCreated` or `com.example.order.created`.
    const TYPE: &'static str;
    /// The version that a reader must know to read the payload. A new field does not raise it,
    /// because readers ignore fields that they do not know.
    const VERSION: u32 = 1;
}

/// The identity of an aggregate within its service. Both parts are 1 to 255 bytes without control
/// characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, FromRow)]
pub struct AggregateId {
    /// [`DomainEvent::AGGREGATE`].
    #[sqlx(rename = "aggregate_type")]
    pub kind: String,
    /// The key among the aggregates of this type, such as a UUID, `42` or `ABC-1`.
    #[sqlx(rename = "aggregate_id")]
    pub key: String,
}

impl AggregateId {
    /// The aggregate of type `kind` with this key.
    pub fn new(kind: &str, key: impl ToString) -> Self {
        Self {
            kind: kind.to_owned(),
            key: key.to_string(),
        }
    }

    pub(crate) fn is_valid(&self) -> bool {
        let is_valid = |text: &str| {
            (1..=255).contains(&text.len()) && !text.contains(|c: char| c.is_ascii_control())
        };
        is_valid(&self.kind) && is_valid(&self.key)
    }
}

/// The context that propagates from a request to the events it causes.
///
/// # Examples
///
/// ```
/// let context = outbox_core::EventContext::new("request-1").with_extension("tenantid", "acme");
/// assert_eq!(context.extensions["tenantid"], "acme");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventContext {
    /// Names the request; the same in every log line and event that follows from it.
    #[serde(rename = "correlationid", default)]
    pub correlation_id: String,
    /// W3C trace context of the span that appended the event, if the process traced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// CloudEvents extensions, such as `tenantid`. The events that a handler appends inherit them.
    #[serde(flatten)]
    pub extensions: BTreeMap<String, String>,
    /// Set by the consumer. Event ids are derived from it, so that a handler that runs again after
    /// a restore appends the same events.
    #[serde(skip)]
    pub(crate) id_seed: Option<Uuid>,
}

impl EventContext {
    /// The context of a request without a trace.
    pub fn new(correlation_id: impl Into<String>) -> Self {
        Self {
            correlation_id: correlation_id.into(),
            traceparent: None,
            extensions: BTreeMap::new(),
            id_seed: None,
        }
    }

    /// Continues the trace of this W3C `traceparent`.
    #[must_use]
    pub fn with_traceparent(self, traceparent: Option<String>) -> Self {
        Self {
            traceparent,
            ..self
        }
    }

    /// Adds an extension. Its name consists of a-z and 0-9, and its value has up to 1,000 bytes.
    #[must_use]
    pub fn with_extension(mut self, name: &str, value: impl ToString) -> Self {
        self.extensions.insert(name.to_owned(), value.to_string());
        self
    }

    /// Derives the ids of appended events from `seed`, and not from the consumed event.
    ///
    /// Use it where different handlers can make the same change, such as an event's handler and a
    /// timeout. After a restore, whichever runs first then repeats the event that was published,
    /// under its former id. Schedule no timeout with this context, because each would get the same
    /// id.
    #[must_use]
    pub fn with_id_seed(self, seed: Uuid) -> Self {
        Self {
            id_seed: Some(seed),
            ..self
        }
    }

    /// The trace's id, for the log.
    pub fn trace_id(&self) -> Option<&str> {
        Some(
            self.traceparent
                .as_deref()?
                .split('-')
                .nth(1)
                .unwrap_or_default(),
        )
    }
}

/// An event with parsed attributes and a raw payload.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The same in each delivery. For another producer's CloudEvent it is a hash of source and id.
    pub id: Uuid,
    /// The service that published the event, such as `/order-service`.
    pub source: String,
    /// [`DomainEvent::TYPE`].
    pub event_type: String,
    /// [`DomainEvent::VERSION`].
    pub version: u32,
    /// The aggregate that changed. An unordered event is an aggregate of its own, whose key is the
    /// event's subject.
    pub aggregate: AggregateId,
    /// The position among the aggregate's events: 1, 2, 3, without gaps.
    pub sequence: i64,
    /// When the producer appended the event: RFC 3339, by the clock of its database.
    pub time: String,
    /// Correlation id and trace context of the cause.
    pub context: EventContext,
    /// All CloudEvents attributes as received, by names such as `id` and `tenantid`. Publishing
    /// does not use them.
    pub attributes: BTreeMap<String, String>,
    /// The payload, JSON.
    pub payload: Bytes,
}

/// A NATS message.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
pub struct WireMessage {
    /// Its subject, such as `orders.OrderCreated`.
    pub subject: String,
    /// Header names in lower case, except the broker's own; values as they are on the wire.
    #[sqlx(json)]
    pub headers: BTreeMap<String, String>,
    /// The event's payload, JSON.
    #[sqlx(try_from = "Vec<u8>")]
    pub payload: Bytes,
    /// Its stream sequence, once the broker has stored it.
    pub stream_sequence: Option<i64>,
}

/// The names of a service's stream: the contract with its consumers.
///
/// # Examples
///
/// ```
/// let stream = outbox_core::StreamSpec::new("orders", "/order-service");
/// assert_eq!(stream.name, "ORDERS");
/// assert_eq!(stream.subjects(), "orders.*");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
pub struct StreamSpec {
    /// The stream, such as `ORDERS`.
    #[sqlx(rename = "stream")]
    pub name: String,
    /// The first subject token, such as `orders` for `orders.*`.
    pub subject_prefix: String,
    /// The service that publishes to it, such as `/order-service`.
    pub source: String,
}

impl StreamSpec {
    /// The stream whose name is `subject_prefix` in upper case.
    pub fn new(subject_prefix: &str, source: &str) -> Self {
        Self {
            name: subject_prefix.to_uppercase(),
            subject_prefix: subject_prefix.to_owned(),
            source: source.to_owned(),
        }
    }

    /// All of the stream's subjects.
    pub fn subjects(&self) -> String {
        format!("{}.*", self.subject_prefix)
    }

    /// The name of the service that owns the stream.
    pub fn service(&self) -> &str {
        self.source.trim_start_matches('/')
    }
}
