//! Turns a row from the WAL into the same event that a claim would have read from the outbox.

use std::time::Duration;

use bytes::Buf;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use uuid::Uuid;

use super::decode::{DecodeError, Values};
use crate::db::Timestamp;
use crate::event::AggregateId;
use crate::relay::outbox_row::OutboxRow;

/// A committed event that was read from the WAL.
#[derive(Debug)]
#[non_exhaustive]
pub struct WalEvent {
    /// The event.
    pub event: OutboxRow,
    /// How old the event was when PostgreSQL sent it. Both times come from PostgreSQL's clock, so
    /// the relay's clock does not matter. `None` if PostgreSQL's clock went back in between.
    pub age: Option<Duration>,
}

impl WalEvent {
    /// `sent_at` is when PostgreSQL sent the row. Like every time in the binary format, it counts
    /// the microseconds since the start of the year 2000.
    pub(super) fn new(values: &Values, sent_at: i64) -> Result<Self, DecodeError> {
        let [
            id,
            aggregate_type,
            aggregate_id,
            sequence,
            event_type,
            version,
            payload,
            headers,
            created_at,
        ] = values;
        let created_at = integer(created_at)?;
        let event = OutboxRow {
            id: uuid(id)?,
            aggregate: AggregateId {
                kind: text(aggregate_type)?,
                key: text(aggregate_id)?,
            },
            sequence: integer(sequence)?,
            event_type: text(event_type)?,
            version: i32::try_from(integer(version)?).map_err(|_| DecodeError::Malformed)?,
            payload: text(json(payload)?)?,
            context: serde_json::from_slice(json(headers)?).ok(),
            time: rfc3339(created_at),
        };
        let age = u64::try_from(sent_at.saturating_sub(created_at))
            .ok()
            .map(Duration::from_micros);
        Ok(Self { event, age })
    }
}

/// Reads an `integer`, which has four bytes, or a `bigint`, which has eight.
fn integer(mut value: &[u8]) -> Result<i64, DecodeError> {
    Ok(if value.len() == 4 {
        value.try_get_i32()?.into()
    } else {
        value.try_get_i64()?
    })
}

fn text(value: &[u8]) -> Result<String, DecodeError> {
    String::from_utf8(value.to_vec()).map_err(|_| DecodeError::Malformed)
}

fn uuid(value: &[u8]) -> Result<Uuid, DecodeError> {
    Uuid::from_slice(value).map_err(|_| DecodeError::Malformed)
}

/// Returns the JSON text of a `jsonb`. Its binary format is the version byte 1, and then the text.
fn json(value: &[u8]) -> Result<&[u8], DecodeError> {
    value.strip_prefix(&[1]).ok_or(DecodeError::Malformed)
}

/// Formats a time exactly as the claim's SQL does, so that an event has the same message whether
/// CDC or polling publishes it.
fn rfc3339(microseconds_since_2000: i64) -> Option<String> {
    const FORMAT: &[BorrowedFormatItem<'_>] =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
    let Timestamp(time) = Timestamp::from_microseconds(microseconds_since_2000)?;
    time.format(FORMAT).ok()
}
