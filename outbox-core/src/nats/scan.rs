//! Reads a stream without a consumer.

use std::iter::Peekable;

use futures::future::try_join_all;
use futures::{Stream, StreamExt, TryStreamExt};

use super::broker::{Broker, BrokerError};
use super::message::StoredMessage;
use crate::event::WireMessage;

/// How many messages a scan requests at once. The number is small because each message may have a
/// megabyte, which we learn only when it arrives.
const SCAN_CONCURRENCY: usize = 8;

/// A chunk of a scan ends when it has this many messages or bytes.
const CHUNK_MESSAGES: usize = 128;
const CHUNK_BYTES: usize = 2 * 1024 * 1024;

/// Reads the messages at these stream sequences, in order and in chunks, and leaves out those that
/// the stream no longer has. The scan needs no consumer, so it changes nothing at the broker.
pub fn scan<'a>(
    broker: &'a Broker,
    stream: &'a str,
    sequences: impl Iterator<Item = u64> + Send + 'a,
) -> impl Stream<Item = Result<Vec<WireMessage>, BrokerError>> + Send + Unpin + 'a {
    scan_stored(broker, stream, sequences)
        .map_ok(|chunk| chunk.into_iter().map(|stored| stored.message).collect())
}

/// Does the same as [`scan`], and keeps what else is known about each message.
pub fn scan_stored<'a>(
    broker: &'a Broker,
    stream: &'a str,
    sequences: impl Iterator<Item = u64> + Send + 'a,
) -> impl Stream<Item = Result<Vec<StoredMessage>, BrokerError>> + Send + Unpin + 'a {
    futures::stream::try_unfold(sequences.peekable(), move |mut sequences| async move {
        if sequences.peek().is_none() {
            return Ok(None);
        }
        let chunk = read_chunk(broker, stream, &mut sequences).await?;
        Ok(Some((chunk, sequences)))
    })
    .boxed()
}

/// Reads the messages of the next few `sequences`.
async fn read_chunk(
    broker: &Broker,
    stream: &str,
    sequences: &mut Peekable<impl Iterator<Item = u64>>,
) -> Result<Vec<StoredMessage>, BrokerError> {
    let mut chunk = Vec::new();
    let mut bytes = 0;
    while sequences.peek().is_some() && chunk.len() < CHUNK_MESSAGES && bytes < CHUNK_BYTES {
        let requests = sequences
            .take(SCAN_CONCURRENCY)
            .map(|sequence| broker.message_at(stream, sequence));
        for stored in try_join_all(requests).await?.into_iter().flatten() {
            bytes += stored.message.payload.len();
            chunk.push(stored);
        }
    }
    Ok(chunk)
}
