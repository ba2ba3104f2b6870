//! The vocabulary: an event as a service records it, as a broker carries it, and as a consumer reads it.

use std::collections::BTreeMap;

use bytes::Bytes;
use serde::{Deserialize, Serialize};
use sqlx::FromRow;
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcOffset};
use uuid::{Builder, Uuid, Variant, Version};

/// A fact about one aggregate, such as "the order was created".
///
/// The constants are the contract with consumers: never change a name. `docs/events.md` says how a payload may change.
pub trait DomainEvent: Serialize {
    /// The kind of aggregate, such as `order`.
    const AGGREGATE: &'static str;
    /// The name of the fact, such as `OrderCreated`; the last token of the subject.
    const TYPE: &'static str;
    /// The version that a reader must know to read the payload. A new field does not raise it, because readers ignore
    /// fields that they do not know.
    const VERSION: u32 = 1;
}

/// An aggregate and the sequence of one of its events.
#[derive(Debug, Clone, Copy, PartialEq, Eq, FromRow)]
pub struct AggregateSequence {
    /// The aggregate's id. No two aggregates of a service may share one, whatever their kinds: consumers compare only
    /// the id.
    #[sqlx(rename = "aggregate_id")]
    pub id: Uuid,
    /// Starts at 1 and rises by one with every event of the aggregate, and with nothing else. An existing table needs a
    /// new column for it. Never delete an aggregate's row: a new row with the same id would begin at 1 again, and consumers
    /// would refuse its events. Mark the row as deleted instead.
    #[sqlx(rename = "aggregate_sequence")]
    pub sequence: i64,
}

/// The id of the event that follows from the event `cause`: the same each time, and in the order of its cause's time.
pub(crate) fn following_id(cause: Uuid, event_type: &str, aggregate: AggregateSequence) -> Uuid {
    let name = format!("{event_type} {} {}", aggregate.id, aggregate.sequence);
    let mut id = Uuid::new_v5(&cause, name.as_bytes()).into_bytes();
    id[..TIME].copy_from_slice(&cause.as_bytes()[..TIME]);
    Builder::from_bytes(id).with_version(Version::SortRand).with_variant(Variant::RFC4122).into_uuid()
}

/// The first and the last id that an event which follows from the event `cause` can have, in any service.
pub fn derived_id_range(cause: Uuid) -> (Uuid, Uuid) {
    let with = |rest| std::array::from_fn(|n| if n < TIME { cause.as_bytes()[n] } else { rest });
    (Uuid::from_bytes(with(0)), Uuid::from_bytes(with(u8::MAX)))
}

/// The bytes of a UUIDv7 that hold its time.
const TIME: usize = 6;

/// What an event carries from the request that caused it to everything that follows.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct EventContext {
    /// Names the request; the same in every log line and event that follows from it.
    #[serde(rename = "correlationid", default)]
    pub correlation_id: String,
    /// W3C trace context of the span that appended the event, if the process traced it.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub traceparent: Option<String>,
    /// The consumed event that causes this one. The id of the new event follows from it, so that a consumer that
    /// handles the cause once more, after its database came back from a backup, appends the same event again.
    #[serde(skip)]
    pub cause: Option<Uuid>,
}

impl EventContext {
    /// The context of a request without a trace.
    pub fn new(correlation_id: impl Into<String>) -> Self {
        Self { correlation_id: correlation_id.into(), traceparent: None, cause: None }
    }

    /// The trace's id, for the log.
    pub fn trace_id(&self) -> Option<&str> {
        Some(self.traceparent.as_deref()?.split('-').nth(1).unwrap_or_default())
    }
}

/// An event as its consumer sees it: the attributes are read, the payload is still bytes.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Envelope {
    /// The event id: the same for each delivery of the event, on any path.
    pub id: Uuid,
    /// The service that published the event, such as `/order-service`.
    pub source: String,
    /// [`DomainEvent::TYPE`].
    pub event_type: String,
    /// [`DomainEvent::VERSION`].
    pub version: u32,
    /// [`DomainEvent::AGGREGATE`].
    pub aggregate_type: String,
    /// The aggregate and this event's sequence in it.
    pub aggregate: AggregateSequence,
    /// When the producer appended the event: RFC 3339, by the clock of its database.
    pub time: String,
    /// Correlation id and trace context of the cause.
    pub context: EventContext,
    /// The payload, JSON.
    pub payload: Bytes,
}

impl Envelope {
    /// [`Envelope::time`], if the producer wrote one.
    pub(crate) fn appended_at(&self) -> Option<OffsetDateTime> {
        // In UTC, a time at the end of the year 9999 may be out of range.
        OffsetDateTime::parse(&self.time, &Rfc3339).ok()?.checked_to_offset(UtcOffset::UTC)
    }
}

/// A message as a broker carries it: the relay sends it, and a consumer receives it.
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
    /// Its place in the stream, once the broker has stored it.
    #[sqlx(skip)]
    pub position: Option<StreamPosition>,
}

/// The place of a message in its stream.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct StreamPosition {
    /// The stream's name.
    pub stream: String,
    /// The stream's own sequence of the message.
    pub sequence: u64,
}

/// The names of a service's stream: the contract with its consumers.
#[derive(Debug, Clone, PartialEq, Eq, FromRow)]
pub struct StreamSpec {
    /// The stream, such as `ORDERS`.
    #[sqlx(rename = "stream")]
    pub name: String,
    /// What its subjects begin with, such as `orders` for `orders.*`.
    pub subject_prefix: String,
    /// The service that publishes to it, such as `/order-service`.
    pub source: String,
}

impl StreamSpec {
    /// All of the stream's subjects.
    pub fn subjects(&self) -> String {
        format!("{}.*", self.subject_prefix)
    }

    /// Is this one of [`StreamSpec::subjects`]?
    pub(crate) fn has_subject(&self, subject: &str) -> bool {
        let event_type = subject.strip_prefix(&self.subject_prefix).and_then(|rest| rest.strip_prefix('.'));
        event_type.is_some_and(|event_type| !event_type.contains('.'))
    }

    /// The name of the service that owns the stream.
    pub fn service(&self) -> &str {
        self.source.trim_start_matches('/')
    }
}
