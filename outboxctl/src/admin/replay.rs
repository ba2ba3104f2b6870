//! Publishes selected events again, for consumers that must receive them once more. A replay sends
//! the messages itself, without the relay, and changes nothing in `outbox_deliveries`.
//!
//! Aggregates are sent concurrently. Within an aggregate, each event waits for the ack of the one
//! before it, so that the events stay in order.

use std::time::{Duration, Instant};

use futures::future::join_all;
use outbox_core::Broker;
use outbox_core::config::Backoff;
use outbox_core::internal::OutboxRow;
use outbox_core::nats::{MESSAGE_ID, OutboxStream};
use outbox_core::telemetry::error_chain;
use serde::Serialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;
use super::published::Cursor;
use super::selection::Selection;

/// The maximum number of events in flight.
const PAGE_SIZE: usize = 2_000;

const PUBLISH_TIMEOUT: Duration = Duration::from_secs(5);
const MAX_ATTEMPTS: u32 = 8;

/// The backoff between the attempts to send one event. Together, the waits take less than half a
/// minute.
const RETRY: Backoff = Backoff {
    base: Duration::from_millis(250),
    max: Duration::from_secs(10),
};

/// The result of a replay.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Replayed {
    /// The number of events that were sent.
    pub sent: usize,
    /// The event up to which everything was sent, in the order of aggregate and sequence. Pass it
    /// as `after` to continue an interrupted replay.
    pub last: Option<Uuid>,
    /// Why the replay stopped early, or `None` if it finished.
    pub interrupted: Option<String>,
}

/// Publishes the selected events again, at most `rate` each second. Only events that were already
/// published when the replay began are sent. Their messages get new ids, so the broker delivers
/// them to every consumer again.
///
/// To continue an interrupted replay, pass its last event as `after`. After each page of events,
/// `progress` is called with the number sent so far and the total.
///
/// # Errors
/// Returns an [`OperatorError`] if the replay cannot start, or cannot record its end. An error in
/// between is reported in the result's `interrupted`, so that you still learn how far it came.
pub async fn replay(
    operator: &Operator,
    broker: &Broker,
    selection: &Selection,
    after: Option<Uuid>,
    rate: u32,
    stop: &CancellationToken,
    mut progress: impl FnMut(usize, i64),
) -> Result<Replayed, OperatorError> {
    broker.connected().await?;
    let stream = &OutboxStream::existing(broker.clone(), operator.source().await?, PUBLISH_TIMEOUT);
    stream.ensure().await?;
    let mut position = super::published::position(operator, after).await?;
    let total = super::published::count_published(operator, selection, position.clone()).await?;
    let mut replayed = Replayed::default();
    if total == 0 {
        return Ok(replayed);
    }
    let action = super::action::begin(
        operator,
        "replay",
        json!({"request": selection.as_json(), "rate": rate}),
    )
    .await?;
    // A page is sent all at once, so keep it to a tenth of a second's events. At a rate of 500, the
    // broker then gets 50 events every 100 ms, and no large bursts.
    let page_size = (rate as usize / 10).clamp(1, PAGE_SIZE);
    let started = Instant::now();
    let send = async {
        while !stop.is_cancelled() {
            let page = super::published::next_published(
                operator, selection, action.id, &position, page_size,
            )
            .await?;
            let Some(last) = page.last() else {
                return Ok(true);
            };
            position = Cursor::of(last);
            let (sent, result) = send_page(stream, &page, action.id).await;
            replayed.sent += sent;
            replayed.last = page[..sent].last().map(|event| event.id).or(replayed.last);
            let recorded = action.advance(sent, json!({"last": replayed.last})).await;
            progress(replayed.sent, total);
            result?;
            recorded?;
            let next = started + Duration::from_secs_f64(replayed.sent as f64 / f64::from(rate));
            stop.run_until_cancelled(tokio::time::sleep_until(next.into()))
                .await;
        }
        Ok::<_, OperatorError>(false)
    };
    match send.await {
        Ok(true) => action.end().await?,
        Ok(false) => replayed.interrupted = Some("stopped by a signal".to_owned()),
        Err(error) => replayed.interrupted = Some(error_chain(&error)),
    }
    Ok(replayed)
}

/// Sends one page. Returns the number of events before the first that failed, and that event's
/// error. Later aggregates may have been sent too, but they do not count, because a continued
/// replay must begin at the failed event.
async fn send_page(
    stream: &OutboxStream,
    events: &[OutboxRow],
    action: Uuid,
) -> (usize, Result<(), OperatorError>) {
    let aggregates = events
        .chunk_by(|a, b| a.aggregate == b.aggregate)
        .map(async |events| {
            for event in events {
                // Under its original message id, the broker could drop the event as a duplicate.
                // With the action's id added, it drops only the retries of this replay.
                send_one(stream, event, format!("{}:{action}", event.id))
                    .await
                    .map_err(|error| (event.id, error))?;
            }
            Ok(())
        });
    match join_all(aggregates).await.into_iter().find_map(Result::err) {
        Some((id, error)) => (
            events.iter().take_while(|event| event.id != id).count(),
            Err(error),
        ),
        None => (events.len(), Ok(())),
    }
}

async fn send_one(
    stream: &OutboxStream,
    event: &OutboxRow,
    message_id: String,
) -> Result<(), OperatorError> {
    let event_id = event.id;
    let message = event.to_message(stream.spec());
    let mut message = message.map_err(|source| OperatorError::Unsendable { event_id, source })?;
    message.headers.insert(MESSAGE_ID.to_owned(), message_id);
    let mut attempt = 1;
    loop {
        let Err(failure) = stream.publish(message.clone()).await else {
            return Ok(());
        };
        if !failure.kind.is_transient() || attempt == MAX_ATTEMPTS {
            return Err(OperatorError::NotPublished {
                event_id,
                source: failure,
            });
        }
        tokio::time::sleep(RETRY.delay(attempt)).await;
        attempt += 1;
    }
}
