//! The form of an event on the wire: CloudEvents 1.0, NATS binding, binary mode.
//!
//! The binding is the working draft of the CloudEvents project, because release 1.0.2 knows structured mode
//! only. Attributes travel as `ce-` headers, percent-encoded, and the payload travels as it is.

use std::collections::BTreeMap;

use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcOffset};

use crate::event::{AggregateId, Envelope, EventContext, WireMessage};

/// Why an event cannot be sent, or a message cannot be read. Another attempt does not help.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum WireError {
    /// An attribute is missing or malformed.
    #[error("header {name} is {problem}")]
    Header {
        /// The header's name.
        name: String,
        /// What is wrong with it.
        problem: &'static str,
    },
    /// The event type has a wildcard, or is not 1 to 255 visible ASCII characters.
    #[error("event type {0:?} cannot be part of a subject")]
    Subject(String),
    /// The payload is not the JSON that the consumer expects of this type and version.
    #[error("payload is not a valid {event_type}: {source}")]
    Payload {
        /// The event's type.
        event_type: String,
        /// The parser's complaint, which does not quote the payload.
        source: serde_json::Error,
    },
    /// The consumer knows the type, and not this version of it.
    #[error("version {version} of {event_type} is unknown")]
    UnknownVersion {
        /// The event's type.
        event_type: String,
        /// Its version.
        version: u32,
    },
}

/// The binding encodes everything outside visible ASCII, the quote and the percent sign.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The header that carries the event id.
pub const EVENT_ID: &str = "ce-id";
/// The header that carries the message id. The broker drops a message if it saw the id within the stream's
/// duplicate window.
pub const MESSAGE_ID: &str = "Nats-Msg-Id";
const SPEC_VERSION: &str = "ce-specversion";
const SOURCE: &str = "ce-source";
const TYPE: &str = "ce-type";
const TIME: &str = "ce-time";
const AGGREGATE_ID: &str = "ce-subject";
const SEQUENCE: &str = "ce-sequence";
const AGGREGATE_TYPE: &str = "ce-aggregatetype";
const VERSION: &str = "ce-dataschemaversion";
const TRACEPARENT: &str = "ce-traceparent";
const CORRELATION_ID: &str = "ce-correlationid";

/// Returns true if `text` can be an event type. Iterators are not available in a `const fn`.
pub(crate) const fn is_event_type(text: &str) -> bool {
    let mut rest = text.as_bytes();
    while let [byte, after @ ..] = rest {
        if !byte.is_ascii_graphic() || matches!(byte, b'*' | b'>') {
            return false;
        }
        rest = after;
    }
    !text.is_empty() && text.len() <= 255
}

impl Envelope {
    /// [`Envelope::time`], if the producer wrote one.
    pub(crate) fn appended_at(&self) -> Option<OffsetDateTime> {
        // In UTC, a time at the end of the year 9999 may be out of range.
        OffsetDateTime::parse(&self.time, &Rfc3339).ok()?.checked_to_offset(UtcOffset::UTC)
    }

    /// The message that carries this event on `<subject_prefix>.<event type>`. In the subject, `_` stands for each dot of the
    /// type, so that `<subject_prefix>.*` matches every event.
    pub fn to_message(&self, subject_prefix: &str) -> Result<WireMessage, WireError> {
        if !is_event_type(&self.event_type) {
            return Err(WireError::Subject(self.event_type.clone()));
        }
        let id = self.id.to_string();
        let mut headers: BTreeMap<String, String> = [
            (SPEC_VERSION, "1.0".to_owned()),
            (EVENT_ID, id.clone()),
            (SOURCE, encode(&self.source)),
            (TYPE, encode(&self.event_type)),
            (TIME, encode(&self.time)),
            (AGGREGATE_ID, encode(&self.aggregate.key)),
            // The sequence extension of CloudEvents is compared as a string.
            (SEQUENCE, format!("{:019}", self.sequence)),
            (AGGREGATE_TYPE, encode(&self.aggregate.kind)),
            (VERSION, self.version.to_string()),
            (CORRELATION_ID, encode(&self.context.correlation_id)),
            ("ce-datacontenttype", "application/json".to_owned()),
            ("content-type", "application/json".to_owned()),
            (MESSAGE_ID, id),
        ]
        .map(|(name, value)| (name.to_owned(), value))
        .into();
        if let Some(traceparent) = &self.context.traceparent {
            headers.insert(TRACEPARENT.to_owned(), encode(traceparent));
        }
        Ok(WireMessage {
            subject: format!("{subject_prefix}.{}", self.event_type.replace('.', "_")),
            headers,
            payload: self.payload.clone(),
            stream_sequence: None,
        })
    }

    /// Reads the attributes of a message. It ignores the message id and every header that it does not know.
    ///
    /// # Errors
    /// [`WireError::Header`] names the first attribute that is missing or malformed.
    pub fn read(message: &WireMessage) -> Result<Self, WireError> {
        let attributes = Attributes(&message.headers);
        if attributes.text(SPEC_VERSION)? != "1.0" {
            return Err(malformed(SPEC_VERSION, "not 1.0"));
        }
        let sequence: i64 = attributes.parsed(SEQUENCE, "not a number")?;
        if sequence < 1 {
            return Err(malformed(SEQUENCE, "below 1"));
        }
        // The inbox computes the next one.
        if sequence == i64::MAX {
            return Err(malformed(SEQUENCE, "too large"));
        }
        let aggregate = AggregateId { kind: attributes.text(AGGREGATE_TYPE)?, key: attributes.text(AGGREGATE_ID)? };
        if !aggregate.is_valid() {
            return Err(malformed("ce-subject or ce-aggregatetype", "too long, or has control characters"));
        }
        Ok(Self {
            id: attributes.parsed(EVENT_ID, "not a UUID")?,
            source: attributes.text(SOURCE)?,
            event_type: attributes.text(TYPE)?,
            version: attributes.parsed(VERSION, "not a number")?,
            aggregate,
            sequence,
            time: attributes.optional(TIME)?.unwrap_or_default(),
            context: EventContext {
                // Without a usable correlation id, the event correlates with itself. No context is worth a dead letter.
                correlation_id: match attributes.optional(CORRELATION_ID) {
                    Ok(Some(id)) if !id.is_empty() => id,
                    _ => attributes.text(EVENT_ID)?,
                },
                traceparent: attributes.optional(TRACEPARENT).unwrap_or_default(),
                id_seed: None,
            },
            payload: message.payload.clone(),
        })
    }

    /// Reads the payload as `T`, the consumer's own view of this version of the event.
    ///
    /// # Errors
    /// [`WireError::UnknownVersion`] if the event has another version, and [`WireError::Payload`] if the payload is
    /// something else.
    pub fn payload<T: DeserializeOwned>(&self, version: u32) -> Result<T, WireError> {
        if self.version != version {
            return Err(WireError::UnknownVersion { event_type: self.event_type.clone(), version: self.version });
        }
        serde_json::from_slice(&self.payload)
            .map_err(|source| WireError::Payload { event_type: self.event_type.clone(), source })
    }
}

/// Maximum length of an attribute in bytes. PostgreSQL cannot index a much longer text, and the events that this
/// one causes carry its context: they must not become too large for the broker.
const MAX_LENGTH: usize = 1_000;

struct Attributes<'a>(&'a BTreeMap<String, String>);

impl Attributes<'_> {
    fn optional(&self, name: &str) -> Result<Option<String>, WireError> {
        let Some(value) = self.0.get(name) else { return Ok(None) };
        let decoded = percent_decode_str(value).decode_utf8();
        match decoded {
            Ok(text) if text.len() > MAX_LENGTH => Err(malformed(name, "too long")),
            // PostgreSQL stores no NUL in a text.
            Ok(text) if !text.contains('\0') => Ok(Some(text.into_owned())),
            _ => Err(malformed(name, "not percent-encoded UTF-8")),
        }
    }

    fn text(&self, name: &str) -> Result<String, WireError> {
        match self.optional(name)? {
            Some(text) if text.is_empty() => Err(malformed(name, "empty")),
            Some(text) => Ok(text),
            None => Err(malformed(name, "missing")),
        }
    }

    fn parsed<T: std::str::FromStr>(&self, name: &str, problem: &'static str) -> Result<T, WireError> {
        self.text(name)?.parse().map_err(|_| malformed(name, problem))
    }
}

fn encode(value: &str) -> String {
    utf8_percent_encode(value, ENCODED).to_string()
}

pub(crate) fn malformed(name: &str, problem: &'static str) -> WireError {
    WireError::Header { name: name.to_owned(), problem }
}
