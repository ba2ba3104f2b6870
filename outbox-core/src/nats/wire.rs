//! Converts between an event and a NATS message. The relay calls `Envelope::to_message` before a
//! publish, and the consumer calls `Envelope::read` on each message that arrives.
//!
//! The format is CloudEvents 1.0 with the NATS binding, which has two modes:
//!
//! - In *binary mode*, each attribute of the event is a percent-encoded header, such as
//!   `ce-type: OrderCreated`, and the message's payload is the event's data. The relay sends this
//!   mode, which comes from the binding's working draft.
//! - In *structured mode*, the payload is one JSON object with the attributes and the data.
//!   Consumers read this mode too, because other producers may send it.

use std::borrow::Cow;
use std::collections::BTreeMap;

use base64::prelude::{BASE64_STANDARD, Engine};
use bytes::Bytes;
use percent_encoding::{AsciiSet, CONTROLS, percent_decode_str, utf8_percent_encode};
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use time::format_description::well_known::Rfc3339;
use time::{OffsetDateTime, UtcOffset};
use uuid::Uuid;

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
        /// What is wrong with the header, such as "missing".
        problem: &'static str,
    },
    /// The event type has a wildcard, or is not 1 to 255 visible ASCII characters.
    #[error("event type {0:?} cannot be part of a subject")]
    Subject(String),
    /// The extension with this name cannot be sent: its name or its value is invalid, or the event
    /// has too many extensions.
    #[error(
        "extension {0:?}: an event can have up to 16 extensions of up to 1,000 bytes each, and a name must consist of a-z and 0-9 and must not be reserved"
    )]
    Extension(String),
    /// The stored payload has more than 8 MiB, so the relay has not read it.
    #[error("the payload is larger than the limit of 8 MiB")]
    TooLarge,
    /// The payload is not the JSON that the consumer expects of this type and version.
    #[error("payload is not a valid {event_type}: {source}")]
    Payload {
        /// The event's type.
        event_type: String,
        /// The parser's error.
        source: serde_json::Error,
    },
    /// The consumer knows the event type, but not this version of the type.
    #[error("version {version} of {event_type} is unknown")]
    UnknownVersion {
        /// The event's type.
        event_type: String,
        /// The event's version.
        version: u32,
    },
}

/// The characters that the binding wants percent-encoded in a header: the double quote, the percent
/// sign, and everything outside visible ASCII.
const ENCODED: &AsciiSet = &CONTROLS.add(b' ').add(b'"').add(b'%');

/// The header that carries the event id.
pub const EVENT_ID: &str = "ce-id";
/// The header that carries the message id. The broker drops a message if the stream has already
/// stored a message with the same id within its duplicate window.
pub const MESSAGE_ID: &str = "Nats-Msg-Id";
/// The header that marks a message of an unordered subscription. The header is stored with a parked
/// event or a dead letter, so that the stored copy is later read as unordered too.
const UNORDERED: &str = "Outbox-Unordered";
/// The aggregate type of an unordered event is this prefix, followed by the event id.
pub const UNORDERED_PREFIX: &str = "unordered:";

/// Names that no extension may have, because CloudEvents or this library uses them. The SQL
/// function `outbox_append` checks extensions by the same rules, so change both together. Only
/// `outboxcause` passes there, where it means what it means for the library.
const RESERVED: &str = "specversion id source type time subject data datacontenttype \
                        sequence aggregatetype dataschemaversion correlationid traceparent outboxcause";
/// Maximum number of extensions of an event. The limit keeps the headers of a message under the
/// broker's limit of 64 KiB.
const MAX_EXTENSIONS: usize = 16;
/// Maximum length of an attribute in bytes. The inbox indexes some attributes, and PostgreSQL
/// cannot index a much longer text.
const MAX_LENGTH: usize = 1_000;

fn is_extension(name: &str, value: &str) -> bool {
    let is_name = (1..=64).contains(&name.len())
        && name
            .bytes()
            .all(|byte| matches!(byte, b'a'..=b'z' | b'0'..=b'9'));
    is_name
        && !RESERVED.split(' ').any(|reserved| reserved == name)
        && value.len() <= MAX_LENGTH
        && !value.contains('\0')
}

pub(crate) fn check_extensions(context: &EventContext) -> Result<(), WireError> {
    let mut extensions = context.extensions.iter().enumerate();
    match extensions
        .find(|(index, (name, value))| *index >= MAX_EXTENSIONS || !is_extension(name, value))
    {
        Some((_, (name, _))) => Err(WireError::Extension(name.clone())),
        None => Ok(()),
    }
}

/// Returns true if `text` can be an event type: 1 to 255 visible ASCII characters, without the
/// wildcards of a subject. The loop is written out because a `const fn` cannot use iterators.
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

impl WireMessage {
    /// Returns true if this message is a replay or a republish of an event that was appended before
    /// `time`.
    ///
    /// The first publish uses the event id as `Nats-Msg-Id`. A replay or a republish adds a suffix,
    /// so the two ids differ.
    pub(crate) fn is_copy_from_before(&self, time: OffsetDateTime) -> bool {
        self.headers
            .get(MESSAGE_ID)
            .is_some_and(|id| Some(id) != self.headers.get(EVENT_ID))
            && Envelope::read(self)
                .is_ok_and(|event| event.appended_at().is_some_and(|at| at < time))
    }

    /// Returns true if `outboxctl replay` has sent this message. The message id of a replay is
    /// `<event id>:<action id>`, where the action id is a UUID. The suffix of a republish is a
    /// number.
    #[doc(hidden)]
    pub fn is_replay(&self) -> bool {
        let suffix = self
            .headers
            .get(MESSAGE_ID)
            .and_then(|id| id.split_once(':'));
        suffix.is_some_and(|(_, action)| action.parse::<uuid::Uuid>().is_ok())
    }

    /// Decides whether [`Envelope::read`] reads the message as ordered. The choice belongs to the
    /// receiver, so this overrides any such header that the publisher wrote.
    #[doc(hidden)]
    pub fn set_ordered(&mut self, is_ordered: bool) {
        if is_ordered {
            self.headers.remove(UNORDERED);
        } else {
            self.headers.insert(UNORDERED.to_owned(), "true".to_owned());
        }
    }
}

impl Envelope {
    /// [`Envelope::time`] in UTC; `None` if the producer wrote no time, or no valid RFC 3339 time.
    pub fn appended_at(&self) -> Option<OffsetDateTime> {
        // The conversion is checked, because a time at the end of the year 9999 may be out of range
        // in UTC.
        OffsetDateTime::parse(&self.time, &Rfc3339)
            .ok()?
            .checked_to_offset(UtcOffset::UTC)
    }

    /// Builds the message that carries this event, on the subject `<subject_prefix>.<event type>`.
    ///
    /// In the subject, each dot of the event type becomes `_`, so that `<subject_prefix>.*` matches
    /// every event. With the prefix `orders`, the type `order.created` is sent on
    /// `orders.order_created`.
    ///
    /// Fails if the event type or an extension cannot be sent.
    #[doc(hidden)]
    pub fn to_message(&self, subject_prefix: &str) -> Result<WireMessage, WireError> {
        if !is_event_type(&self.event_type) {
            return Err(WireError::Subject(self.event_type.clone()));
        }
        check_extensions(&self.context)?;
        let id = self.id.to_string();
        // CloudEvents compares sequences as strings, so pad with zeros, or "10" would sort before
        // "9".
        let sequence = format!("{:019}", self.sequence);
        let version = self.version.to_string();
        let attributes = [
            ("specversion", "1.0"),
            ("id", &id),
            ("source", &self.source),
            ("type", &self.event_type),
            ("time", &self.time),
            ("subject", &self.aggregate.key),
            ("datacontenttype", "application/json"),
            ("sequence", &sequence),
            ("aggregatetype", &self.aggregate.kind),
            ("dataschemaversion", &version),
            ("correlationid", &self.context.correlation_id),
        ];
        let optional = [
            ("traceparent", self.context.traceparent.as_deref()),
            ("outboxcause", self.context.cause.as_deref()),
        ];
        let headers = attributes
            .into_iter()
            .chain(
                optional
                    .into_iter()
                    .filter_map(|(name, value)| Some((name, value?))),
            )
            .chain(
                self.context
                    .extensions
                    .iter()
                    .map(|(name, value)| (&**name, &**value)),
            )
            .map(|(name, value)| {
                (
                    format!("ce-{name}"),
                    utf8_percent_encode(value, ENCODED).to_string(),
                )
            })
            .chain([
                ("content-type".to_owned(), "application/json".to_owned()),
                (MESSAGE_ID.to_owned(), id.clone()),
            ])
            .collect();
        Ok(WireMessage {
            subject: crate::nats::subject::of_event(subject_prefix, &self.event_type),
            headers,
            payload: self.payload.clone(),
            stream_sequence: None,
        })
    }

    /// Reads a message in binary or structured mode.
    ///
    /// # Errors
    /// [`WireError::Header`] names the first attribute that is missing or malformed.
    #[doc(hidden)]
    pub fn read(message: &WireMessage) -> Result<Self, WireError> {
        let event = CloudEvent::read(message);
        if event.required("specversion")? != "1.0" {
            return Err(invalid("specversion", "not 1.0"));
        }
        let is_unordered = message.headers.contains_key(UNORDERED);
        let (id, aggregate, sequence) = if is_unordered {
            event.unordered_identity()?
        } else {
            event.identity()?
        };
        Ok(Self {
            id,
            source: event.required("source")?.to_owned(),
            event_type: event.required("type")?.to_owned(),
            version: match event.optional("dataschemaversion")? {
                None if is_unordered => 1,
                _ => event.parsed("dataschemaversion", "not a number")?,
            },
            aggregate,
            sequence,
            time: event.optional("time")?.unwrap_or_default().to_owned(),
            context: event.context()?,
            attributes: event
                .attributes
                .into_iter()
                .filter_map(|(name, value)| Some((name, value?)))
                .collect(),
            payload: event.data,
        })
    }

    /// Reads the payload as `T`, which is the consumer's own type for this `version` of the event.
    ///
    /// # Errors
    /// [`WireError::UnknownVersion`] if the event has another version, and [`WireError::Payload`]
    /// if the payload is not the JSON of a `T`.
    pub fn payload<T: DeserializeOwned>(&self, version: u32) -> Result<T, WireError> {
        if self.version != version {
            return Err(WireError::UnknownVersion {
                event_type: self.event_type.clone(),
                version: self.version,
            });
        }
        // A CloudEvent may have no data, which we read as JSON's `null`.
        serde_json::from_slice(if self.payload.is_empty() {
            b"null"
        } else {
            &self.payload
        })
        .map_err(|source| WireError::Payload {
            event_type: self.event_type.clone(),
            source: without_quoted_string(source),
        })
    }
}

/// Removes the string that serde quotes where it has expected something else, because the error
/// goes into the log. If a producer has encoded its JSON twice, that string is the whole payload.
fn without_quoted_string(error: serde_json::Error) -> serde_json::Error {
    if let Some((problem, rest)) = error.to_string().split_once(": string \"")
        && let Some((_quoted, expected)) = rest.rsplit_once("\", expected ")
    {
        return serde::de::Error::custom(format!("{problem}: string, expected {expected}"));
    }
    error
}

/// The attributes and the data of a message in either mode, before the attributes are checked.
struct CloudEvent {
    /// The attributes by name, without the prefix `ce-`. A value is `None` if it is not UTF-8.
    attributes: BTreeMap<String, Option<String>>,
    data: Bytes,
}

impl CloudEvent {
    /// Finds out the message's mode, and reads the message in that mode.
    ///
    /// The content type is not enough to tell the modes apart, because release 1.0.2 of the binding
    /// sends structured mode without any header. So a message without `ce-specversion` is tried as
    /// structured too.
    fn read(message: &WireMessage) -> Self {
        let mut binary = Self {
            attributes: BTreeMap::new(),
            data: message.payload.clone(),
        };
        let mut is_structured = false;
        for (name, value) in &message.headers {
            let name = name.to_ascii_lowercase();
            is_structured |= name == "content-type" && value.starts_with("application/cloudevents");
            if let Some(name) = name.strip_prefix("ce-") {
                binary.attributes.insert(
                    name.to_owned(),
                    percent_decode_str(&unquote(value))
                        .decode_utf8()
                        .ok()
                        .map(String::from),
                );
            }
        }
        if is_structured || !binary.attributes.contains_key("specversion") {
            return Self::structured(&message.payload).unwrap_or(binary);
        }
        binary
    }

    fn structured(payload: &[u8]) -> Option<Self> {
        let mut event = Self {
            attributes: BTreeMap::new(),
            data: Bytes::new(),
        };
        for (name, value) in
            serde_json::from_slice::<BTreeMap<String, Option<&RawValue>>>(payload).ok()?
        {
            let Some(json) = value.map(RawValue::get) else {
                continue;
            };
            let text = || serde_json::from_str::<String>(json).unwrap_or_else(|_| json.to_owned());
            match &*name {
                "data" => event.data = json.to_owned().into(),
                "data_base64" => event.data = BASE64_STANDARD.decode(text()).ok()?.into(),
                _ => _ = event.attributes.insert(name, Some(text())),
            }
        }
        Some(event)
    }

    /// Returns the id, the aggregate and the sequence of an event that comes from an outbox.
    fn identity(&self) -> Result<(Uuid, AggregateId, i64), WireError> {
        let sequence = match self.parsed("sequence", "not a number")? {
            ..1 => return Err(invalid("sequence", "below 1")),
            // The inbox adds 1 to find the next sequence, which would overflow.
            i64::MAX => return Err(invalid("sequence", "too large")),
            sequence => sequence,
        };
        let aggregate =
            AggregateId::new(self.required("aggregatetype")?, self.required("subject")?);
        if !aggregate.is_valid() {
            return Err(malformed(
                "ce-subject or ce-aggregatetype",
                "too long, or has control characters",
            ));
        }
        Ok((self.parsed("id", "not a UUID")?, aggregate, sequence))
    }

    /// Returns an id, an aggregate and a sequence for an event of an unordered subscription.
    ///
    /// Each such event becomes event 1 of an aggregate of its own. The event then waits for no
    /// other event, and the inbox catches a duplicate by its usual rule for sequences.
    ///
    /// An event from an outbox keeps its id. For any other event we derive a UUID from the source
    /// and the id, because CloudEvents makes an id unique only within its source.
    fn unordered_identity(&self) -> Result<(Uuid, AggregateId, i64), WireError> {
        let source = Uuid::new_v5(&Uuid::NAMESPACE_URL, self.required("source")?.as_bytes());
        let own_id = self.required("id")?;
        let id = self
            .identity()
            .map_or_else(|_| Uuid::new_v5(&source, own_id.as_bytes()), |(id, ..)| id);
        Ok((
            id,
            AggregateId::new(
                &format!("{UNORDERED_PREFIX}{id}"),
                self.optional("subject")?.unwrap_or(own_id),
            ),
            1,
        ))
    }

    /// Returns the context, which is passed on to the events that a handler of this event appends.
    ///
    /// Extensions are passed on only if the event comes from an outbox, because the extensions of
    /// another producer may describe nothing but that producer's own event.
    fn context(&self) -> Result<EventContext, WireError> {
        let is_from_outbox = self.attributes.contains_key("aggregatetype");
        let extensions = self.attributes.iter().filter_map(|(name, value)| {
            let value = value
                .as_ref()
                .filter(|value| is_from_outbox && is_extension(name, value))?;
            Some((name.clone(), value.clone()))
        });
        Ok(EventContext {
            correlation_id: self
                .required("correlationid")
                .or_else(|_| self.required("id"))?
                .to_owned(),
            traceparent: self.required("traceparent").ok().map(str::to_owned),
            extensions: extensions.take(MAX_EXTENSIONS).collect(),
            id_seed: None,
            cause: self.required("outboxcause").ok().map(str::to_owned),
        })
    }

    fn optional(&self, name: &str) -> Result<Option<&str>, WireError> {
        match self.attributes.get(name) {
            None => Ok(None),
            Some(Some(text)) if text.len() > MAX_LENGTH => Err(invalid(name, "too long")),
            // Refuse NUL here, because PostgreSQL cannot store NUL in a text.
            Some(Some(text)) if !text.contains('\0') => Ok(Some(text)),
            Some(_) => Err(invalid(name, "not percent-encoded UTF-8")),
        }
    }

    fn required(&self, name: &str) -> Result<&str, WireError> {
        match self.optional(name)? {
            Some("") => Err(invalid(name, "empty")),
            text => text.ok_or_else(|| invalid(name, "missing")),
        }
    }

    fn parsed<T: std::str::FromStr>(
        &self,
        name: &str,
        problem: &'static str,
    ) -> Result<T, WireError> {
        self.required(name)?
            .parse()
            .map_err(|_| invalid(name, problem))
    }
}

/// Removes the quotes and the backslash escapes of a header value such as `"order \"42\""`. The
/// binding lets a producer quote a value in this way, and wants that undone before the
/// percent-decoding. Any other value is returned as it is.
fn unquote(value: &str) -> Cow<'_, str> {
    let Some(quoted) = value.strip_prefix('"') else {
        return value.into();
    };
    let mut text = String::new();
    let mut characters = quoted.chars();
    while let Some(character) = characters.next() {
        match character {
            '"' if characters.as_str().is_empty() => return text.into(),
            '"' => break,
            '\\' => text.extend(characters.next()),
            _ => text.push(character),
        }
    }
    value.into()
}

fn invalid(attribute: &str, problem: &'static str) -> WireError {
    malformed(&format!("ce-{attribute}"), problem)
}

pub(crate) fn malformed(name: &str, problem: &'static str) -> WireError {
    WireError::Header {
        name: name.to_owned(),
        problem,
    }
}
