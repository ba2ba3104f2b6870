//! Publishes many events as one *atomic batch*. The stream stores all messages of such a batch in
//! order, or none of them, with one disk sync and one ack.
//!
//! This is only an optimisation. If the batch fails for any reason, the relay publishes the events
//! singly, which also shows which event was at fault. The fallback is safe even if the batch was
//! stored and only the ack was lost, because the broker recognises the message ids and drops the
//! duplicates.
//!
//! The crate jetstream-extra publishes such batches too, but version 0.3 refuses `Nats-Msg-Id` and
//! needs an older async-nats.
//!
//! The protocol is described in
//! <https://github.com/nats-io/nats-architecture-and-design/blob/main/adr/ADR-50.md>.

use std::collections::HashMap;
use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use async_nats::header::{
    NATS_BATCH_COMMIT, NATS_BATCH_COMMIT_FINAL, NATS_BATCH_ID, NATS_BATCH_SEQUENCE,
};
use async_nats::jetstream::ErrorCode;
use tokio::time::timeout;
use tracing::Span;
use uuid::Uuid;

use super::store::ClaimedEvent;
use crate::crash_point;
use crate::handler::BoxError;
use crate::nats::stream::{Ack, OutboxStream, server_error, wire_headers};
use crate::telemetry::metric;
use crate::telemetry::trace::mark_failed;

/// Fewer events than this are published singly, because the broker stages each batch in a file,
/// which costs more than a few single publishes.
const MIN_MESSAGES: usize = 16;

/// The broker's default limit for the number of messages in a batch.
const MAX_MESSAGES: usize = 1000;

/// How long a batch waits for its ack. The wait is short because the broker does not respond at all
/// if the subject of the last message is forbidden, and all other events of the batch wait
/// meanwhile.
const ACK_TIMEOUT: Duration = Duration::from_secs(1);

/// Chooses the events for an atomic batch. Returns `None` if there are too few, or if batches are
/// off for this stream.
///
/// An event that has failed before could fail the whole batch, so that event is left out, and so
/// are the later events of its aggregate. For example, if event 2 of order 42 is a retry, only
/// event 1 of that order joins the batch.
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

/// Publishes `events` as one batch. Returns the ack of every event by event id, or an empty map if
/// the batch has failed. `spans` are the spans of the events, which show such a failure.
///
/// After a failure that may happen again, batches stay off until the next check of the stream's
/// settings, so that not every claim pays for a batch that fails.
pub(super) async fn publish(
    stream: &OutboxStream,
    events: &[&ClaimedEvent],
    spans: &[Span],
) -> HashMap<Uuid, Ack> {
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
                for span in spans {
                    mark_failed(span, "atomic_batch");
                }
            }
            HashMap::new()
        }
    }
}

/// Returns true if the broker refused the batch because the stream already has one of the events.
/// That is normal after a crash and while CDC runs, so it is no reason to turn batches off.
fn is_duplicate(error: &BoxError) -> bool {
    server_error(&**error).is_some_and(|error| {
        error.error_code() == ErrorCode::ATOMIC_PUBLISH_CONTAINS_DUPLICATE_MESSAGE
    })
}

/// Sends the batch, and returns the stream sequence of the first event. The other events follow
/// without a gap.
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
    // The last message commits the batch, and is the only message for which we expect an ack.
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
    // The ack names the sequence of the last message.
    Ok(ack.sequence as i64 + 1 - events.len() as i64)
}
