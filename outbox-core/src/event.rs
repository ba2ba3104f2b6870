//! The forms that an event takes on its way from a producer to a consumer.
//!
//! - A `DomainEvent` is the application's own struct, which a producer appends and a handler gets.
//! - An `Envelope` holds the payload as JSON, with attributes such as the event's id and sequence.
//!   The relay and the consumer work with envelopes, and so need not know the application's types.
//! - A `WireMessage` is the event as NATS carries it, with the attributes in headers.

use std::collections::BTreeMap;
use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sqlx::FromRow;
use uuid::Uuid;

/// A fact about one aggregate, such as "the order was created". An *aggregate* is a thing whose
/// events take effect in order, such as order 42.
///
/// A producer implements this trait for a struct with `Serialize`. A consumer implements the trait
/// for a struct of its own with `Deserialize`, which needs only the fields that the consumer reads.
/// Consumers recognise an event by the constants below, so never change `AGGREGATE` or `TYPE`.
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
    /// The version that a consumer must know in order to read the payload. Raise the version if you
    /// remove or rename a field. Keep the version if you add a field, because consumers ignore the
    /// fields that they do not know.
    const VERSION: u32 = 1;
}

/// Identifies an aggregate within its service. For example, order 42 has the kind `order` and the
/// key `42`. Each of the two parts must be 1 to 255 bytes long, without control characters.
#[derive(Debug, Clone, PartialEq, Eq, Hash, PartialOrd, Ord, FromRow)]
pub struct AggregateId {
    /// The kind of aggregate, such as `order`, from [`DomainEvent::AGGREGATE`].
    #[sqlx(rename = "aggregate_type")]
    pub kind: String,
    /// The key that tells the aggregates of this kind apart, such as a UUID, `42` or `ABC-1`.
    #[sqlx(rename = "aggregate_id")]
    pub key: String,
}

impl AggregateId {
    /// Identifies the aggregate of this kind that has this key.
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

/// The context that travels from a request to every event that the request causes, directly or
/// through handlers. For example, `OrderCreated`, `PaymentCaptured` and `OrderPaid` all carry the
/// correlation id of the request that placed the order.
///
/// # Examples
///
/// ```
/// let context = outbox_core::EventContext::new("request-1").with_extension("tenantid", "acme");
/// assert_eq!(context.extensions["tenantid"], "acme");
/// ```
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventContext {
    /// Identifies the request. Every log line and event that follows from the request has the same
    /// correlation id, so you can search the logs of all services for that id.
    #[serde(rename = "correlationid", default)]
    pub correlation_id: String,
    /// The W3C trace context of the span that appended the event. `None` if there was no trace.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// Attributes of your own, such as `tenantid`, which travel as CloudEvents extensions. The
    /// events that a handler appends inherit the extensions of the consumed event.
    #[serde(flatten)]
    pub extensions: BTreeMap<String, String>,
    /// The value from which the ids of appended events are derived. The consumer sets the seed, so
    /// that a handler that runs again after a restore appends its events under the same ids as
    /// before. Without a seed, each event gets a new id.
    #[serde(skip)]
    pub(crate) id_seed: Option<Uuid>,
    /// What the handler that appends the event is handling: [`CAUSED_BY_MESSAGE`], or the id of a
    /// timeout. `None` outside handlers. After a restore, this tells the changes that a handler will
    /// make again from those that need a repairer.
    #[serde(
        rename = "outboxcause",
        default,
        skip_serializing_if = "Option::is_none"
    )]
    pub(crate) cause: Option<String>,
}

/// The cause of all that a handler does for a message from the broker, including what the handler's
/// timeouts do later.
pub(crate) const CAUSED_BY_MESSAGE: &str = "message";

impl EventContext {
    /// Creates the context of a request, without a trace and without extensions.
    pub fn new(correlation_id: impl Into<String>) -> Self {
        Self {
            correlation_id: correlation_id.into(),
            traceparent: None,
            extensions: BTreeMap::new(),
            id_seed: None,
            cause: None,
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

    /// Adds an extension, such as `tenantid`. The name must consist of a-z and 0-9, and the value
    /// may have up to 1,000 bytes. An append with an invalid extension fails.
    #[must_use]
    pub fn with_extension(mut self, name: &str, value: impl ToString) -> Self {
        self.extensions.insert(name.to_owned(), value.to_string());
        self
    }

    /// Derives the ids of appended events from `seed`, and not from the consumed event.
    ///
    /// Use a seed where different handlers can make the same change. For example, both the handler
    /// of `OrderCreated` and the handler of a timeout can capture a payment, so both use the
    /// payment's id as the seed. After a restore, whichever handler runs first then repeats the
    /// published event under its former id. Choose the aggregate's key as the seed, because the
    /// library then knows that any of the aggregate's timeouts may repeat a lost event, and does not
    /// hold those timeouts back.
    ///
    /// Do not schedule a timeout with this context, because every timeout with the same type and
    /// key would get the same id.
    #[must_use]
    pub fn with_id_seed(self, seed: Uuid) -> Self {
        Self {
            id_seed: Some(seed),
            ..self
        }
    }

    /// Returns the trace id within `traceparent`, for use in log lines. `None` if there is no
    /// trace.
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

/// An event whose attributes are parsed, but whose payload is still raw JSON. If a test needs one,
/// call [`testing::envelope`](crate::testing::envelope), and then change the fields that matter.
#[derive(Clone, PartialEq, Eq)]
#[non_exhaustive]
pub struct Envelope {
    /// The event's id, which is the same in every delivery of the event. For a CloudEvent of a
    /// producer that does not use this library, the id is a hash of that event's source and id.
    pub id: Uuid,
    /// The service that published the event, such as `/order-service`.
    pub source: String,
    /// The event type, such as `OrderCreated`, from [`DomainEvent::TYPE`].
    pub event_type: String,
    /// The version of the payload, from [`DomainEvent::VERSION`].
    pub version: u32,
    /// The aggregate that changed. In an unordered subscription, each event is an aggregate of its
    /// own, and the aggregate's key is the event's subject, or the event's id if there is no
    /// subject.
    pub aggregate: AggregateId,
    /// The event's position among the events of its aggregate: 1, 2, 3, without gaps.
    pub sequence: i64,
    /// When the producer appended the event, in RFC 3339 format and by the clock of the producer's
    /// database. [`appended_at`](Self::appended_at) parses this text.
    pub time: String,
    /// The correlation id and trace context of the request or event that caused this event.
    pub context: EventContext,
    /// All CloudEvents attributes as they were received, under names such as `id` and `tenantid`.
    /// This field is ignored when an event is published.
    pub attributes: BTreeMap<String, String>,
    /// The payload, as JSON.
    pub payload: Bytes,
}

/// An event in the form of a NATS message.
#[derive(Clone, PartialEq, Eq, FromRow)]
pub struct WireMessage {
    /// The message's subject, such as `orders.OrderCreated`.
    pub subject: String,
    /// The message's headers. The names are in lower case, except for the broker's own headers. The
    /// values are as they are on the wire.
    #[sqlx(json)]
    pub headers: BTreeMap<String, String>,
    /// The event's payload, as JSON.
    #[sqlx(try_from = "Vec<u8>")]
    pub payload: Bytes,
    /// The message's position in the whole stream, which is not the event's sequence within its
    /// aggregate. `None` until the broker has stored the message.
    pub stream_sequence: Option<i64>,
}

// `#[instrument]` and `?event` write a value's `Debug` form into the log. So these forms leave out the
// payload, and the headers that another producer may have set, such as a token.

impl fmt::Debug for EventContext {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("EventContext")
            .field("correlation_id", &self.correlation_id)
            .field("traceparent", &self.traceparent)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for Envelope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Envelope")
            .field("id", &self.id)
            .field("source", &self.source)
            .field("event_type", &self.event_type)
            .field("version", &self.version)
            .field("aggregate", &self.aggregate)
            .field("sequence", &self.sequence)
            .field("context", &self.context)
            .finish_non_exhaustive()
    }
}

impl fmt::Debug for WireMessage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("WireMessage")
            .field("subject", &self.subject)
            .field("stream_sequence", &self.stream_sequence)
            .finish_non_exhaustive()
    }
}

/// The names that identify a service's stream. The producer and its consumers must use the same
/// names, so the names are part of the producer's contract.
///
/// # Examples
///
/// ```
/// let stream = outbox_core::StreamSpec {
///     name: "ORDERS".into(),
///     subject_prefix: "orders".into(),
///     source: "/order-service".into(),
/// };
/// assert_eq!(stream.subjects(), "orders.*");
/// ```
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
pub struct StreamSpec {
    /// The name of the stream, such as `ORDERS`.
    #[sqlx(rename = "stream")]
    pub name: String,
    /// The first token of each subject, such as `orders` in `orders.OrderCreated`.
    pub subject_prefix: String,
    /// The service that publishes to the stream, such as `/order-service`.
    pub source: String,
}

impl StreamSpec {
    /// Returns the wildcard that matches all subjects of the stream, such as `orders.*`.
    pub fn subjects(&self) -> String {
        format!("{}.*", self.subject_prefix)
    }

    /// Returns the name of the service that owns the stream, such as `order-service`.
    pub fn service(&self) -> &str {
        self.source.trim_start_matches('/')
    }
}
