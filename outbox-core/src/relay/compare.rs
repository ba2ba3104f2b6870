//! Compares the outbox with its stream, because a broker can forget what it acknowledged: by a power failure, with an
//! older copy of its store, or because an administrator deleted the stream.
//!
//! A stream loses its newest messages first. So the latest event that it acknowledged shows whether it forgot anything.
//! The relay compares the message and not only its sequence, because other events may have taken the places.

use std::time::Duration;

use async_nats::jetstream::stream::Stream;
use sqlx::PgPool;
use time::OffsetDateTime;

use crate::broker::Broker;
use crate::database::{column, with_db_timeout};
use crate::losses::{IncidentKind, Lost, is_open, record_loss, resolve_loss};
use crate::relay::comparison::Comparison;
use crate::relay::outbox::RelayError;
use crate::relay::stream_loss::{self, Acknowledged};
use crate::stream::{OutboxStream, max_age};
use crate::wire::EVENT_ID;

/// How often the relay compares without a new connection: an administrator can delete or purge a stream under it.
const EVERY: Duration = Duration::from_secs(10);

/// Compares on a new connection, and every ten seconds. What the stream forgot becomes ready again.
pub(crate) async fn compare_if_due(
    comparison: &Comparison,
    db: &PgPool,
    stream: &OutboxStream,
) -> Result<(), RelayError> {
    let connection = stream.broker().connections();
    let (is_new_connection, suspect) = (comparison.connection() != connection, comparison.suspect());
    if is_new_connection || suspect > 0 || comparison.age() > EVERY {
        compare(db, stream, is_new_connection, suspect).await?;
        comparison.record(connection, suspect);
    }
    Ok(())
}

/// On a new connection, first stops all relays from marking what they claimed before, because those messages may be
/// gone. On an old connection, does so only if an event is missing, because the relays must then publish their claims
/// again. Looks at the newest event, and at the one at `suspect`.
async fn compare(db: &PgPool, stream: &OutboxStream, is_new_connection: bool, suspect: i64) -> Result<(), RelayError> {
    let mut begun = None;
    if is_new_connection {
        begun = Some(with_db_timeout(stream_loss::begin_comparison(db)).await?);
    }
    let latest = with_db_timeout(stream_loss::last_acknowledged(db, i64::MAX)).await?;
    if latest.is_none() && with_db_timeout(stream_loss::removed(db)).await? == 0 {
        // The stream has acknowledged nothing yet.
        return Ok(());
    }
    let suspect = with_db_timeout(stream_loss::last_acknowledged(db, suspect)).await?;
    let broker = stream.broker();
    let held = broker.stream(&stream.name().name).await?;
    for event in latest.into_iter().chain(suspect) {
        if !is_held(broker, &held, &event).await? {
            let begun = match begun {
                Some(begun) => begun,
                None => with_db_timeout(stream_loss::begin_comparison(db)).await?,
            };
            restore(db, broker, &held, &event, begun).await?;
            break;
        }
    }
    with_db_timeout(stream_loss::lower_removed(db, held.cached_info().state.last_sequence as i64)).await?;
    report_purge(db, &held).await?;
    let name = &stream.name().name;
    if with_db_timeout(is_open(db, IncidentKind::StreamForgot, name)).await?
        && !with_db_timeout(stream_loss::any_waits(db)).await?
    {
        with_db_timeout(resolve_loss(db, IncidentKind::StreamForgot, name)).await?;
    }
    Ok(())
}

/// Whether the stream still holds this event. An expired or purged message counts as held.
async fn is_held(broker: &Broker, stream: &Stream, event: &Acknowledged) -> Result<bool, RelayError> {
    let (state, sequence) = (&stream.cached_info().state, event.stream_sequence as u64);
    if sequence < state.first_sequence {
        return Ok(true);
    }
    if sequence > state.last_sequence {
        return Ok(false);
    }
    let stored = broker.message_at(&stream.cached_info().config.name, sequence).await?;
    let event_id = stored.and_then(|stored| stored.message.headers.get(EVENT_ID)?.parse().ok());
    Ok(event_id == Some(event.event_id))
}

/// Records the loss, and makes the events ready again, the earliest first.
async fn restore(
    db: &PgPool,
    broker: &Broker,
    stream: &Stream,
    latest: &Acknowledged,
    begun: OffsetDateTime,
) -> Result<(), RelayError> {
    let info = stream.cached_info();
    let name = &info.config.name;
    let first = first_forgotten(db, broker, stream, latest).await?;
    let Some(forgotten) = with_db_timeout(stream_loss::find_forgotten(db, first, begun)).await? else { return Ok(()) };
    with_db_timeout(record_loss(db, IncidentKind::StreamForgot, name, forgotten.lost)).await?;

    let held = info.state.last_sequence as i64;
    with_db_timeout(record_range_gone(db, name, held, forgotten.age() < max_age(stream))).await?;

    let (mut next, end) = (first, forgotten.lost.last_sequence);
    loop {
        let events = with_db_timeout(stream_loss::next_forgotten(db, next, end, begun)).await?;
        let Some(last) = events.last() else { return Ok(()) };
        next = last.stream_sequence;
        with_db_timeout(stream_loss::publish_again(db, &column(&events, |event| event.event_id), begun)).await?;
    }
}

/// Records the loss of events after `held` that retention has removed from the outbox. If the first forgotten event had
/// expired, every removed one had.
async fn record_range_gone(db: &PgPool, stream: &str, held: i64, is_young: bool) -> Result<(), sqlx::Error> {
    let mut tx = db.begin().await?;
    if let Some(removed) = stream_loss::lower_removed(&mut *tx, held).await?
        && is_young
    {
        let lost = Lost { first_sequence: held + 1, last_sequence: removed, events: removed - held };
        record_loss(&mut *tx, IncidentKind::StreamRangeGone, stream, lost).await?;
    }
    tx.commit().await
}

/// The lowest stream sequence whose event the stream forgot: a binary search between the beginning of the stream and
/// `latest`, which is forgotten.
async fn first_forgotten(
    db: &PgPool,
    broker: &Broker,
    stream: &Stream,
    latest: &Acknowledged,
) -> Result<i64, RelayError> {
    let (mut held, mut forgotten) = (stream.cached_info().state.first_sequence as i64 - 1, latest.stream_sequence);
    while held + 1 < forgotten {
        let middle = held + (forgotten - held) / 2;
        match with_db_timeout(stream_loss::last_acknowledged(db, middle)).await? {
            Some(event) if event.stream_sequence > held && !is_held(broker, stream, &event).await? => {
                forgotten = event.stream_sequence;
            }
            _ => held = middle,
        }
    }
    Ok(forgotten)
}

/// Records that an administrator removed events from the stream before their time. The relay does not undo it, because
/// the administrator may have had a reason.
pub async fn report_purge(db: &PgPool, stream: &Stream) -> Result<(), sqlx::Error> {
    let info = stream.cached_info();
    let (name, first) = (&*info.config.name, info.state.first_sequence as i64);
    // A mark may come a duplicate window after the stream stored the event, because a repeated publish gets an ack for
    // the first message. The minute covers the mark itself and differing clocks.
    let certain = max_age(stream).saturating_sub(info.config.duplicate_window + Duration::from_secs(60));
    match with_db_timeout(stream_loss::purged(db, name, first, certain)).await? {
        Some(lost) => with_db_timeout(record_loss(db, IncidentKind::StreamPurged, name, lost)).await,
        None => Ok(()),
    }
}
