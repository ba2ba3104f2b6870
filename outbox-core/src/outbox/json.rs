//! Writes an event as JSON, and refuses an event that is too large.

use std::io::{self, Write};

use serde::Serialize;

use super::Error;

/// The most bytes that a payload may have. A relay holds a payload in memory several times over, so
/// a much larger one would get the process killed at every start. The SQL function
/// `outbox_payload_text` has the same limit, so change both together.
pub(crate) const MAX_PAYLOAD_BYTES: usize = 8 * 1024 * 1024;

/// Returns `value` as JSON, or [`Error::TooLarge`].
pub(crate) fn to_json(value: &impl Serialize) -> Result<String, Error> {
    let mut buffer = LimitedBuffer::default();
    match serde_json::to_writer(&mut buffer, value) {
        Err(error) if error.is_io() => return Err(Error::TooLarge),
        result => result?,
    }
    if published_len(&buffer.0) > MAX_PAYLOAD_BYTES {
        return Err(Error::TooLarge);
    }
    // serde_json writes only UTF-8, so nothing is replaced.
    Ok(String::from_utf8_lossy(&buffer.0).into_owned())
}

/// Returns the length of compact `json` once PostgreSQL has put a space after each separator. If we
/// left those spaces out, an event could pass here and then be too large for the relay.
fn published_len(json: &[u8]) -> usize {
    let mut spaces = 0;
    let mut is_in_string = false;
    let mut bytes = json.iter();
    while let Some(byte) = bytes.next() {
        match byte {
            b'\\' => _ = bytes.next(),
            b'"' => is_in_string = !is_in_string,
            b',' | b':' if !is_in_string => spaces += 1,
            _ => {}
        }
    }
    json.len() + spaces
}

/// Fails at the limit, so that a huge event is refused before it has been copied.
#[derive(Default)]
struct LimitedBuffer(Vec<u8>);

impl Write for LimitedBuffer {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        if self.0.len() + bytes.len() > MAX_PAYLOAD_BYTES {
            return Err(io::ErrorKind::FileTooLarge.into());
        }
        self.0.write(bytes)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
