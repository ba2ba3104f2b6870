//! Messages as the broker has them, in the vocabulary of this crate. A publisher may send any bytes in any part
//! of a message, so everything here can be stored in PostgreSQL afterwards.

use std::collections::BTreeMap;

use async_nats::HeaderMap;
use async_nats::jetstream::response::Response;
use async_nats::jetstream::stream::RawMessage;
use async_nats::jetstream::{self, ErrorCode};
use base64::prelude::{BASE64_STANDARD, Engine};
use serde_json::{Value, json};
use time::OffsetDateTime;

use super::{Broker, BrokerError, REQUEST_TIMEOUT};
use crate::database::replace_nul;
use crate::event::{StreamPosition, WireMessage};

/// A message that the client has read.
pub(crate) fn received(message: &jetstream::Message) -> WireMessage {
    let position = message.info().ok();
    WireMessage {
        subject: replace_nul(&message.subject),
        headers: message.headers.as_ref().map(storable_headers).unwrap_or_default(),
        payload: message.payload.clone(),
        position: position
            .map(|info| StreamPosition { stream: info.stream.to_owned(), sequence: info.stream_sequence }),
    }
}

/// The first value of each header.
fn storable_headers(headers: &HeaderMap) -> BTreeMap<String, String> {
    headers.iter().filter_map(|(name, values)| Some(header(name.as_ref(), values.first()?.as_str()))).collect()
}

/// A message that a stream holds.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StoredMessage {
    /// The message, as a consumer receives it.
    pub message: WireMessage,
    /// Its place in the stream.
    pub sequence: u64,
    /// When the broker stored it.
    pub stored_at: OffsetDateTime,
}

/// The broker sends a stored message as JSON. So these functions can read every message, even one over which the client
/// ends its connection, because headers or subject are not UTF-8 or the headers are malformed.
impl Broker {
    /// The message at `sequence`; `None` if the stream holds none there.
    pub async fn message_at(&self, stream: &str, sequence: u64) -> Result<Option<StoredMessage>, BrokerError> {
        self.stored_message(stream, json!({"seq": sequence})).await
    }

    /// The first message on these subjects that is at `sequence` or later; `None` if the stream holds none.
    pub async fn next_message(
        &self,
        stream: &str,
        subjects: &str,
        sequence: u64,
    ) -> Result<Option<StoredMessage>, BrokerError> {
        self.stored_message(stream, json!({"seq": sequence, "next_by_subj": subjects})).await
    }

    async fn stored_message(&self, stream: &str, request: Value) -> Result<Option<StoredMessage>, BrokerError> {
        let subject = format!("STREAM.MSG.GET.{stream}");
        let jetstream = self.jetstream(REQUEST_TIMEOUT);
        let reply = self.repeat_if_lost(|| jetstream.request(subject.clone(), &request)).await;
        match reply.map_err(BrokerError::request)? {
            Response::Ok(Described { message }) => {
                let (sequence, stored_at) = (message.sequence, message.time);
                Ok(Some(StoredMessage { message: described(stream, &message)?, sequence, stored_at }))
            }
            Response::Err { error } if error.error_code() == ErrorCode::NO_MESSAGE_FOUND => Ok(None),
            Response::Err { error } => Err(BrokerError::request(error)),
        }
    }
}

#[derive(serde::Deserialize)]
struct Described {
    message: RawMessage,
}

fn described(stream: &str, message: &RawMessage) -> Result<WireMessage, BrokerError> {
    let decode = |text: &str| BASE64_STANDARD.decode(text).map_err(BrokerError::request);
    Ok(WireMessage {
        subject: replace_nul(&message.subject),
        headers: read_headers(&decode(message.headers.as_deref().unwrap_or_default())?),
        payload: decode(&message.payload)?.into(),
        position: Some(StreamPosition { stream: stream.to_owned(), sequence: message.sequence }),
    })
}

/// The first value of each header, as [`received`] takes it. U+FFFD stands for bytes that are not UTF-8.
fn read_headers(bytes: &[u8]) -> BTreeMap<String, String> {
    let text = String::from_utf8_lossy(bytes);
    let mut headers = BTreeMap::new();
    // The first line is the version of the protocol.
    for line in text.split("\r\n").skip(1).filter(|line| !line.is_empty()) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let (name, value) = header(name, value.trim());
        headers.entry(name).or_insert(value);
    }
    headers
}

fn header(name: &str, value: &str) -> (String, String) {
    (replace_nul(name), replace_nul(value))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn headers_are_read_whatever_they_are() {
        let headers = read_headers(b"NATS/1.0 503 odd\r\na: 1\r\na: 2\r\nno value\r\n:\r\n\xff\0: \xfe \r\n\r\n");
        let expected = [("a", "1"), ("no value", ""), ("", ""), ("\u{fffd}\u{fffd}", "\u{fffd}")];
        assert_eq!(headers, expected.map(|(name, value)| (name.to_owned(), value.to_owned())).into());
        assert_eq!(read_headers(b""), BTreeMap::new());
    }
}
