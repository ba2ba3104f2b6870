//! Generates malformed messages that the broker accepts.

#![allow(missing_docs, reason = "a fixture")]

use std::collections::BTreeMap;

use arbitrary::{Result, Unstructured};
use async_nats::ServerAddr;
use outbox_core::nats::WireMessage;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::Nats;

/// A message in wire format.
#[derive(Debug, Clone)]
pub struct RawMessage {
    pub subject: Vec<u8>,
    pub headers: Vec<u8>,
    pub payload: Vec<u8>,
}

/// Tokens of a subject. A space or a newline would end the subject.
const TOKENS: [&[u8]; 10] = [
    b"x\0y",
    b"\0",
    b"\xff\xfe",
    "\u{a0}\u{3000}".as_bytes(),
    b"\x0b\x0c\x1b[2J",
    b"*",
    b">",
    b"$JS",
    b"x;'--\"",
    b"\x7f",
];

const VERSIONS: [&[u8]; 8] = [
    b"NATS/1.0 503",
    b"NATS/1.0 404 No Messages",
    b"NATS/1.0 408 Request Timeout",
    b"NATS/1.0 409 Consumer Deleted",
    b"NATS/1.0 100 Idle Heartbeat",
    b"NATS/1.0 odd",
    b"NATS/9",
    b"\xff",
];

const NAMES: [&[u8]; 12] = [
    b"Nats-Msg-Id",
    b"Nats-Expected-Last-Sequence",
    b"Nats-Rollup",
    b"Nats-TTL",
    b"Nats-Schedule",
    b"Nats-Sequence",
    b"Status",
    b"ce-time",
    b"",
    b"a name",
    b"\xff",
    b"nul\0",
];

const VALUES: [&[u8]; 16] = [
    b"",
    b" ",
    b"\0",
    b"%00",
    b"%",
    b"%ff",
    b"\xff\xfe",
    b"0",
    b"-1",
    b"1e400",
    b"9223372036854775806",
    b"9223372036854775807",
    b"9999-12-31T23:59:59.999999999-23:59",
    b"0000-01-01T00:00:00+23:59",
    b"00-00000000000000000000000000000000-0000000000000000-00",
    "\u{202e}\u{1f4b8}".as_bytes(),
];

const PAYLOADS: [&str; 12] = [
    "",
    "null",
    "\u{feff}{}",
    r#""\ud800""#,
    r#""\u0000""#,
    "\0",
    r#"{"total":{"amount":9223372036854775807,"currency":"EUR"}}"#,
    r#"{"total":{"amount":-0,"currency":"\u0000"}}"#,
    r#"{"total":{"amount":1e999,"currency":"\udfff"}}"#,
    r#"{"a":1,"a":2}"#,
    "[1e-999999999]",
    "{\"a\":",
];

impl RawMessage {
    /// Mutates `valid` at random. Small mutations reach the most code.
    pub fn any(u: &mut Unstructured<'_>, valid: &WireMessage) -> Result<Self> {
        let should_mutate = |u: &mut Unstructured<'_>| u.ratio(1, 4);
        let mut message = Self::from(valid);
        if should_mutate(u)? {
            let prefix = valid.subject.split('.').next().unwrap_or_default();
            message.subject = [prefix.as_bytes(), b".", &any_token(u)?].concat();
        }
        let version = if should_mutate(u)? {
            u.choose(&VERSIONS)?
        } else {
            &b"NATS/1.0"[..]
        };
        message.headers = [version, b"\r\n", &any_headers(u, &valid.headers)?, b"\r\n"].concat();
        if should_mutate(u)? {
            message.payload = any_payload(u)?;
        }
        Ok(message)
    }
}

impl From<&WireMessage> for RawMessage {
    fn from(message: &WireMessage) -> Self {
        let lines = message
            .headers
            .iter()
            .map(|(name, value)| format!("{name}: {value}\r\n"));
        let headers = format!("NATS/1.0\r\n{}\r\n", lines.collect::<String>());
        Self {
            subject: message.subject.clone().into(),
            headers: headers.into(),
            payload: message.payload.to_vec(),
        }
    }
}

fn any_token(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    if u.ratio(1, 2)? {
        return Ok(u.choose(&TOKENS)?.to_vec());
    }
    let mut token = any_bytes(u, 40)?;
    token.retain(|byte| !b" \t\r\n.".contains(byte));
    token.push(b'x');
    Ok(token)
}

/// Each valid header as it is, missing, odd or repeated, and a few others.
fn any_headers(u: &mut Unstructured<'_>, valid: &BTreeMap<String, String>) -> Result<Vec<u8>> {
    let mut lines = Vec::new();
    for (name, value) in valid {
        let name = name.as_bytes();
        let value = value.as_bytes();
        match u.int_in_range(0..=40)? {
            0 => {}
            1 => lines.push([name, b":", &any_value(u)?].concat()),
            2 => lines.extend([
                [name, b": ", value].concat(),
                [name, b": ", &any_value(u)?].concat(),
            ]),
            _ => lines.push([name, b": ", value].concat()),
        }
    }
    if u.ratio(1, 4)? {
        lines.push([u.choose(&NAMES)?, &b":"[..], &any_value(u)?[..]].concat());
    }
    if u.ratio(1, 20)? {
        lines.push(any_value(u)?);
    }
    Ok(lines
        .into_iter()
        .flat_map(|line| [line, b"\r\n".to_vec()].concat())
        .collect())
}

fn any_value(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    let mut value = match u.int_in_range(0..=9)? {
        0 => any_bytes(u, 40)?,
        1 => b"x".repeat(u.int_in_range(1_000..=20_000)?),
        _ => u.choose(&VALUES)?.to_vec(),
    };
    value.retain(|byte| !b"\r\n".contains(byte));
    Ok(value)
}

fn any_payload(u: &mut Unstructured<'_>) -> Result<Vec<u8>> {
    Ok(match u.int_in_range(0..=9)? {
        0 => any_bytes(u, 200)?,
        1 => b"[".repeat(u.int_in_range(1..=100_000)?),
        2 => "{\"a\":".repeat(200).into(),
        _ => u.choose(&PAYLOADS)?.as_bytes().to_vec(),
    })
}

fn any_bytes(u: &mut Unstructured<'_>, max_len: usize) -> Result<Vec<u8>> {
    let length = u.int_in_range(0..=max_len)?;
    Ok(u.bytes(length)?.to_vec())
}

/// Publishes over raw TCP, bypassing client validation, and flushes.
pub async fn publish(nats: &Nats, messages: &[RawMessage]) {
    let address: ServerAddr = nats.first_url().parse().unwrap();
    let mut server = TcpStream::connect((address.host(), address.port()))
        .await
        .unwrap();
    let mut bytes = b"CONNECT {\"headers\":true,\"verbose\":false}\r\n".to_vec();
    for RawMessage {
        subject,
        headers,
        payload,
    } in messages
    {
        let lengths = format!(" {} {}\r\n", headers.len(), headers.len() + payload.len());
        bytes.extend(
            [
                b"HPUB ",
                &subject[..],
                lengths.as_bytes(),
                headers,
                payload,
                b"\r\n",
            ]
            .concat(),
        );
    }
    bytes.extend(b"PING\r\n");
    server.write_all(&bytes).await.unwrap();
    let mut responses = Vec::new();
    while !responses.ends_with(b"PONG\r\n") {
        let read = server.read_buf(&mut responses).await.unwrap();
        assert!(
            read > 0,
            "the server hangs up: {}",
            String::from_utf8_lossy(&responses)
        );
    }
}
