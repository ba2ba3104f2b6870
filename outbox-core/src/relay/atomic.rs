//! Atomic batch publish, an optimisation: the stream stores many messages in order, with one sync
//! and one ack.
//!
//! An event without an ack from here is published singly, which also finds out what was wrong. The
//! broker drops it if the batch was stored after all. See
//! <https://github.com/nats-io/nats-architecture-and-design/blob/main/adr/ADR-50.md>.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_nats::header::{
    NATS_BATCH_COMMIT, NATS_BATCH_COMMIT_FINAL, NATS_BATCH_ID, NATS_BATCH_SEQUENCE,
};
use async_nats::jetstream::ErrorCode;
use tokio::time::timeout;
use uuid::Uuid;

use super::store::ClaimedEvent;
use crate::crash_point;
use crate::handler::BoxError;
use crate::nats::stream::{Ack, OutboxStream, server_error, wire_headers};
use crate::telemetry::metric;

/// The broker stages each batch in a file, which costs more than a few single publishes.
const MIN_MESSAGES: usize = 16;

/// The broker's default limit.
const MAX_MESSAGES: usize = 1000;

/// The broker does not respond if the last subject is forbidden, and all other events of the batch
/// wait meanwhile.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// The events that share a batch: of each aggregate, those before the first one that has failed
/// before.
pub(super) fn select<'a>(
    stream: &OutboxStream,
    aggregates: &[&'a [ClaimedEvent]],
) -> Option<Vec<&'a ClaimedEvent>> {
    let untried = aggregates
        .iter()
        .flat_map(|events| events.iter().take_while(|claimed| claimed.retries == 0));
    let events: Vec<_> = untried.take(MAX_MESSAGES).collect();
    (events.len() >= MIN_MESSAGES && stream.allows_atomic.load(Ordering::Relaxed)).then_some(events)
}

/// Returns the acks of all `events` by id, or none. A failure that may happen again turns batches
/// off until the stream's next check.
pub(super) async fn publish(stream: &OutboxStream, events: &[&ClaimedEvent]) -> HashMap<Uuid, Ack> {
    let started_at = Instant::now();
    match timeout(ACK_TIMEOUT, send(stream, events))
        .await
        .unwrap_or_else(|elapsed| Err(elapsed.into()))
    {
        Ok(first_sequence) => {
            metrics::histogram!(metric::PUBLISH_SECONDS)
                .record_many(started_at.elapsed(), events.len());
            let acks = (first_sequence..).map(|stream_sequence| Ack {
                stream_sequence,
                duplicate: false,
            });
            events
                .iter()
                .map(|claimed| claimed.event.id)
                .zip(acks)
                .collect()
        }
        Err(error) => {
            tracing::info!(%error, events = events.len(), "an atomic batch failed; its events are published singly");
            if !is_duplicate(&error) {
                stream.allows_atomic.store(false, Ordering::Relaxed);
            }
            HashMap::new()
        }
    }
}

/// The stream already has one of the events. That is normal after a crash and beside CDC, and says
/// nothing about the next batch.
fn is_duplicate(error: &BoxError) -> bool {
    server_error(&**error).is_some_and(|error| {
        error.error_code() == ErrorCode::ATOMIC_PUBLISH_CONTAINS_DUPLICATE_MESSAGE
    })
}

/// Returns the stream sequence of the first event. The others follow it without a gap.
async fn send(stream: &OutboxStream, events: &[&ClaimedEvent]) -> Result<i64, BoxError> {
    let batch_id = Uuid::now_v7().to_string();
    let mut messages = Vec::with_capacity(events.len());
    for claimed in events {
        let message = claimed.to_message(stream.spec())?;
        let mut headers = wire_headers(&message)?;
        headers.insert(NATS_BATCH_ID, &*batch_id);
        headers.insert(NATS_BATCH_SEQUENCE, (messages.len() + 1).to_string());
        messages.push((message.subject, headers, message.payload));
    }
    let (subject, mut headers, payload) = messages.pop().ok_or("the batch is empty")?;
    for (subject, headers, payload) in messages {
        stream
            .broker()
            .client
            .publish_with_headers(subject, headers, payload)
            .await?;
    }
    headers.insert(NATS_BATCH_COMMIT, NATS_BATCH_COMMIT_FINAL);
    let ack = stream
        .jetstream
        .publish_with_headers(subject, headers, payload)
        .await?;
    crash_point!("relay.after_publish");
    let ack = ack.await?;
    if ack.stream != stream.spec().name || ack.batch_size != Some(events.len() as u64) {
        return Err(format!("the ack is not for the whole batch: {ack:?}").into());
    }
    Ok(ack.sequence as i64 + 1 - events.len() as i64)
}
