//! Replay: publishes selected events again, for consumers that must receive them once more. It never changes a delivery.
//!
//! Within an aggregate, each event waits for the ack of the one before it; several aggregates go at once.

use std::time::{Duration, Instant};

use crate::StoredEvent;
use crate::{Backoff, MESSAGE_ID, OutboxStream};
use futures::future::join_all;
use serde::Serialize;
use serde_json::json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::error::OperatorError;
use super::operator::Operator;
use super::published::Position;
use super::selection::Selection;

/// The maximum number of events in flight.
const PAGE: usize = 2_000;

/// The maximum number of attempts for one event.
const ATTEMPTS: u32 = 8;

/// The waits between these attempts add up to half a minute.
const RETRY: Backoff = Backoff { base: Duration::from_millis(250), max: Duration::from_secs(10) };

/// What was published again.
#[derive(Debug, Clone, Serialize)]
pub struct Resent {
    /// The number of events.
    pub sent: usize,
    /// The last event, in the order of the outbox: every event before it is sent.
    pub last: Option<Uuid>,
    /// Why it stopped early, if it did.
    pub broken_off: Option<String>,
}

/// Publishes to `stream` the selected events that were published before it began, at most `rate` a second.
/// Every consumer receives them again, because they have message ids of their own. With `after`, it
/// continues a replay that stopped early after that event. After each page, it tells `progress` how many events are
/// sent, and how many there are.
///
/// # Errors
/// [`OperatorError`] before the first event is sent. A later error ends the replay early.
pub async fn replay(
    operator: &Operator,
    stream: &OutboxStream,
    selection: &Selection,
    after: Option<Uuid>,
    rate: u32,
    stop: &CancellationToken,
    mut progress: impl FnMut(usize, i64),
) -> Result<Resent, OperatorError> {
    stream.ensure().await?;
    let mut position = super::published::position(operator, after).await?;
    let of = super::published::count_published(operator, selection, position.clone()).await?;
    let action = super::action::begin(operator, "replay", json!({"asked": selection.as_json(), "rate": rate})).await?;
    // A tenth of a second's worth of events, so that the rate is even.
    let page_size = (rate as usize / 10).clamp(1, PAGE);
    let started = Instant::now();
    let mut resent = Resent { sent: 0, last: None, broken_off: None };
    loop {
        if stop.is_cancelled() {
            resent.broken_off = Some("stopped by a signal".to_owned());
            break;
        }
        let page = match super::published::next_published(operator, selection, action.id, &position, page_size).await {
            Ok(page) => page,
            Err(error) => {
                resent.broken_off = Some(crate::error_chain(&error));
                break;
            }
        };
        let Some(last) = page.last() else { break };
        let last_of_page = last.id;
        position = Position::of(last);

        let sent = send_page(stream, &page, action.id).await;
        resent.sent += sent.sent;
        match sent.error {
            None => resent.last = Some(last_of_page),
            Some(error) => {
                resent.broken_off = Some(crate::error_chain(&error));
                resent.last = page[..sent.sent].last().map(|event| event.id).or(resent.last);
            }
        }
        if let Err(error) = action.advance(sent.sent, json!({"last": resent.last})).await {
            resent.broken_off.get_or_insert_with(|| crate::error_chain(&error));
        }
        progress(resent.sent, of);
        if resent.broken_off.is_some() {
            break;
        }
        let next = started + Duration::from_secs_f64(resent.sent as f64 / f64::from(rate));
        stop.run_until_cancelled(tokio::time::sleep_until(next.into())).await;
    }
    if resent.broken_off.is_none() {
        action.end().await?;
    }
    Ok(resent)
}

/// The first `sent` events of a page are sent. The error is why the next one is not.
struct SentPage {
    sent: usize,
    error: Option<OperatorError>,
}

async fn send_page(stream: &OutboxStream, events: &[StoredEvent], action: Uuid) -> SentPage {
    let sending = events.chunk_by(|a, b| a.aggregate == b.aggregate).map(async |events| {
        for (sent, event) in events.iter().enumerate() {
            // The broker accepts the event again, but only once for each action.
            let message_id = format!("{}:{action}", event.id);
            if let Err(error) = send_one(stream, event, message_id).await {
                return SentPage { sent, error: Some(error) };
            }
        }
        SentPage { sent: events.len(), error: None }
    });
    let mut page = SentPage { sent: 0, error: None };
    for aggregate in join_all(sending).await {
        page.sent += aggregate.sent;
        if aggregate.error.is_some() {
            page.error = aggregate.error;
            break;
        }
    }
    page
}

async fn send_one(stream: &OutboxStream, event: &StoredEvent, message_id: String) -> Result<(), OperatorError> {
    let event_id = event.id;
    let message = event.to_message(stream.name());
    let mut message = message.map_err(|source| OperatorError::Unsendable { event_id, source })?;
    message.headers.insert(MESSAGE_ID.to_owned(), message_id);
    let mut attempt = 1;
    loop {
        let Err(failure) = stream.publish(message.clone()).await else { return Ok(()) };
        if !failure.kind.is_transient() || attempt == ATTEMPTS {
            return Err(OperatorError::NotPublished { event_id, source: failure });
        }
        tokio::time::sleep(RETRY.delay(attempt)).await;
        attempt += 1;
    }
}
