//! An event as the WAL has it.

use std::time::Duration;

use bytes::Buf;
use time::format_description::BorrowedFormatItem;
use time::macros::format_description;
use uuid::Uuid;

use super::decode::{DecodeError, Values};
use crate::db::Timestamp;
use crate::event::AggregateId;
use crate::relay::outbox_row::OutboxRow;

/// An event that the WAL contains, and that is committed.
#[derive(Debug)]
#[non_exhaustive]
pub struct WalEvent {
    /// The event.
    pub event: OutboxRow,
    /// How old it was when PostgreSQL sent it, by the clock of PostgreSQL; `None` if that clock
    /// went back.
    pub age: Option<Duration>,
}

impl WalEvent {
    /// `sent_at` is in microseconds since 2000, as PostgreSQL writes all times.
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

/// PostgreSQL sends an integer in as many bytes as its type has.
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

/// The text of a `jsonb`, which follows the number of its binary form.
fn json(value: &[u8]) -> Result<&[u8], DecodeError> {
    value.strip_prefix(&[1]).ok_or(DecodeError::Malformed)
}

/// As a claim writes it, so that the message is the same on both ways.
fn rfc3339(microseconds_since_2000: i64) -> Option<String> {
    const FORMAT: &[BorrowedFormatItem<'_>] =
        format_description!("[year]-[month]-[day]T[hour]:[minute]:[second].[subsecond digits:6]Z");
    let Timestamp(time) = Timestamp::from_microseconds(microseconds_since_2000)?;
    time.format(FORMAT).ok()
}
