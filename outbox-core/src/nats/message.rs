//! Converts a message from the broker into a `WireMessage` that PostgreSQL can store.
//!
//! A consumer must be able to park any message, or keep it as a dead letter. But a publisher can
//! put any bytes into a subject or a header, and PostgreSQL accepts only UTF-8 without NUL as text.
//! So other bytes are replaced with U+FFFD here. The payload is left as it is.

use std::collections::BTreeMap;

use async_nats::jetstream::stream::RawMessage;
use async_nats::{HeaderMap, HeaderName, StatusCode, jetstream};
use base64::prelude::{BASE64_STANDARD, Engine};
use time::OffsetDateTime;

use crate::db::replace_nul;
use crate::event::WireMessage;

/// Converts a message that the broker has delivered to a consumer.
pub fn received(message: &jetstream::Message) -> WireMessage {
    WireMessage {
        subject: replace_nul(&message.subject),
        headers: message
            .headers
            .as_ref()
            .map(sanitize_headers)
            .unwrap_or_default(),
        payload: message.payload.clone(),
        stream_sequence: message.info().ok().map(|info| info.stream_sequence as i64),
    }
}

/// Keeps the first value of each header, because a `WireMessage` has one value for each name.
fn sanitize_headers(headers: &HeaderMap) -> BTreeMap<String, String> {
    headers
        .iter()
        .filter_map(|(name, values)| Some(header(name.as_ref(), values.first()?.as_str())))
        .collect()
}

/// A message stored in a stream.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct StoredMessage {
    /// The message, as a consumer receives it.
    pub message: WireMessage,
    /// The message's position in the stream.
    pub sequence: u64,
    /// When the broker stored the message.
    pub stored_at: OffsetDateTime,
    /// Why async-nats ends its connection when the broker delivers this message, if it does. The
    /// reconciler then gives the message to the consumer, so no event is lost, but the process's
    /// other events wait for the reconnect.
    pub(crate) defect: Option<&'static str>,
}

/// The broker's response to `STREAM.MSG.GET`.
#[derive(serde::Deserialize)]
pub(super) struct GetResponse {
    message: RawMessage,
}

/// Converts a message that was read from a stream by its sequence. The broker sends the headers and
/// the payload in Base64.
pub(super) fn stored(
    GetResponse { message: raw }: GetResponse,
) -> Result<StoredMessage, base64::DecodeError> {
    let headers = BASE64_STANDARD.decode(raw.headers.unwrap_or_default())?;
    let message = WireMessage {
        subject: replace_nul(&raw.subject),
        headers: parse_headers(&headers),
        payload: BASE64_STANDARD.decode(raw.payload)?.into(),
        stream_sequence: Some(raw.sequence as i64),
    };
    Ok(StoredMessage {
        message,
        sequence: raw.sequence,
        stored_at: raw.time,
        defect: find_defect(&raw.subject, &headers),
    })
}

/// Returns what async-nats cannot parse in a message. The client itself reports only that it has
/// disconnected.
fn find_defect(subject: &str, headers: &[u8]) -> Option<&'static str> {
    // The broker's JSON has U+FFFD in place of the subject's invalid bytes.
    if subject.contains(|c: char| c == char::REPLACEMENT_CHARACTER || c.is_whitespace()) {
        return Some("the subject is not UTF-8, or has white space");
    }
    let Ok(headers) = str::from_utf8(headers) else {
        return Some("a header is not UTF-8");
    };
    let mut lines = headers.lines();
    let is_status = |rest: &str| {
        let code = rest.split_whitespace().next();
        code.is_none_or(|code| code.parse::<StatusCode>().is_ok())
    };
    if !lines
        .next()?
        .strip_prefix("NATS/1.0")
        .is_some_and(is_status)
    {
        return Some("the first line of the headers is malformed");
    }
    let has_name = |line: &str| {
        line.split_once(':')
            .is_some_and(|(name, _)| name.parse::<HeaderName>().is_ok())
    };
    lines
        .any(|line| line.starts_with(|c: char| !c.is_whitespace()) && !has_name(line))
        .then_some("a header has no valid name")
}

/// Parses a raw block of headers. Bytes that are not UTF-8 become U+FFFD.
///
/// A message must have the same headers as when it is [`received`], or the same event could have two
/// ids. So this reads line breaks as async-nats does: a line that begins with white space continues
/// the previous value, and a carriage return within a value becomes a space.
fn parse_headers(bytes: &[u8]) -> BTreeMap<String, String> {
    let text = String::from_utf8_lossy(bytes);
    let mut headers = BTreeMap::new();
    // The first line is the version of the protocol.
    let mut lines = text.lines().skip(1).peekable();
    while let Some(line) = lines.find(|line| !line.is_empty()) {
        let (name, value) = line.split_once(':').unwrap_or((line, ""));
        let mut value = value.trim_start().to_owned();
        while let Some(more) = lines.next_if(|line| line.starts_with(char::is_whitespace)) {
            value += more;
        }
        let (name, value) = header(name, &value.trim_end().replace('\r', " "));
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
    fn each_defect_that_ends_a_connection_is_named() {
        let cases: [(&str, &[u8], Option<&str>); 7] = [
            ("a.b", b"", None),
            ("a.b", "NATS/1.0 503\r\na: ü\r\n b\r\n\r\n".as_bytes(), None),
            (
                "a.\u{fffd}",
                b"",
                Some("the subject is not UTF-8, or has white space"),
            ),
            (
                "a.b",
                b"NATS/1.0\r\na: \xfc\r\n\r\n",
                Some("a header is not UTF-8"),
            ),
            (
                "a.b",
                b"NATS/1.0 odd\r\n\r\n",
                Some("the first line of the headers is malformed"),
            ),
            (
                "a.b",
                b"NATS/1.0\r\na b: c\r\n\r\n",
                Some("a header has no valid name"),
            ),
            (
                "a.b",
                b"NATS/1.0\r\na\r\n\r\n",
                Some("a header has no valid name"),
            ),
        ];
        for (subject, headers, expected) in cases {
            assert_eq!(find_defect(subject, headers), expected, "{headers:?}");
        }
    }

    #[test]
    fn malformed_headers_are_parsed() {
        let headers = parse_headers(
            b"NATS/1.0 503 odd\r\na: 1\r\na: 2\r\nb: 3\r4\r\n 5\nc: 6\r\nno value\r\n:\r\n\xff\0: \xfe \r\n\r\n",
        );
        let expected = [
            ("a", "1"),
            ("b", "3 4 5"),
            ("c", "6"),
            ("no value", ""),
            ("", ""),
            ("\u{fffd}\u{fffd}", "\u{fffd}"),
        ];
        assert_eq!(
            headers,
            expected
                .map(|(name, value)| (name.to_owned(), value.to_owned()))
                .into()
        );
        assert_eq!(parse_headers(b""), BTreeMap::new());
    }
}
