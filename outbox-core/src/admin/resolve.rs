//! Retries or discards dead letters and parked events.
//!
//! Each aggregate has its own transaction, under the lock that consumers take. A dry run rolls it
//! back.

use std::time::Duration;

use serde::Serialize;
use serde_json::{Value, json};
use sqlx::{Connection, PgConnection};
use uuid::Uuid;

use super::action::record;
use super::error::OperatorError;
use super::inbox::{
    InboxEvent, InboxFilter, InboxMessage, InboxTable, inbox_messages, waiting_behind,
};
use super::operator::{DryRun, Operator};
use crate::consumer::inbox::{self, InFlight, ParkedState};
use crate::consumer::parked_store;
use crate::event::Envelope;
use crate::timeouts;

/// What an operator does with an event.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Resolution {
    /// The event is due now, with no attempts counted.
    Retry,
    /// The event never takes effect, and its aggregate continues. The record keeps its message.
    Discard,
}

/// What happened to the selected events, or would happen.
#[derive(Debug, Clone, Default, Serialize)]
pub struct Resolved {
    /// The command, such as `dead-letters retry`.
    #[serde(skip)]
    pub command: String,
    /// The events that were retried or discarded.
    pub resolved: Vec<InboxEvent>,
    /// The parked events behind them, which take effect next. Only a dry run lists them.
    pub waiting: Vec<InboxEvent>,
    /// The events that could not be, and why.
    pub refused: Vec<(InboxEvent, String)>,
    /// Selected ids that are not in the table.
    pub unknown: Vec<Uuid>,
    /// Sequences that never arrived and are discarded too: the aggregate as `type/key`, the first
    /// and the last.
    pub skipped: Vec<(String, i64, i64)>,
}

/// Retries or discards the selected events. After an error, the aggregates before it stay resolved.
pub async fn resolve(
    operator: &Operator,
    inbox_table: InboxTable,
    resolution: Resolution,
    filter: &InboxFilter,
    dry_run: DryRun,
) -> Result<Resolved, OperatorError> {
    let messages = inbox_messages(operator, inbox_table, filter).await?;
    let ids: Vec<Uuid> = messages
        .iter()
        .flat_map(|m| [Some(m.event.id), m.event.event_id])
        .flatten()
        .collect();
    let sql = match inbox_table {
        InboxTable::DeadLetters => DELETE_DEAD_LETTER,
        InboxTable::Parked if resolution == Resolution::Retry => MAKE_PARKED_DUE,
        InboxTable::Parked => DELETE_PARKED,
    };
    let command = format!(
        "{inbox_table} {}",
        crate::nats::stream::enum_name(resolution)
    );
    let mut result = Resolved {
        command,
        unknown: filter.selection.missing(&ids),
        ..Resolved::default()
    };
    for messages in messages.chunk_by(|a, b| aggregate_of(&a.event) == aggregate_of(&b.event)) {
        let mut tx = operator.db.begin().await?;
        let mut rows = Vec::new();
        let mut skipped = Vec::new();
        for stored in messages {
            let entry = &stored.event;
            let mut savepoint = tx.begin().await?;
            let last_sequence = match Envelope::read(&stored.message) {
                Ok(event) => {
                    inbox::lock(&mut savepoint, &entry.consumer, &event)
                        .await?
                        .last_sequence
                }
                Err(_) => 0,
            };
            let query = sqlx::query_scalar::<_, Value>(sql)
                .bind(&entry.consumer)
                .bind(entry.id);
            // Another operator or a consumer may have been faster.
            let Some(row) = query.fetch_optional(&mut *savepoint).await? else {
                continue;
            };
            match resolve_one(
                &mut savepoint,
                stored,
                inbox_table,
                resolution,
                last_sequence,
                &mut skipped,
            )
            .await?
            {
                Ok(()) => {
                    savepoint.commit().await?;
                    rows.push(row);
                    result.resolved.push(entry.clone());
                }
                Err(reason) => result.refused.push((entry.clone(), reason)),
            }
        }
        if dry_run == DryRun::No && !rows.is_empty() {
            // `audit` and `erase` read these keys.
            let details =
                json!({"request": filter.selection.as_json(), "events": rows, "skipped": skipped});
            record(operator, &mut tx, &result.command, rows.len(), details).await?;
            tx.commit().await?;
        }
        result.skipped.extend(skipped);
    }
    if dry_run == DryRun::Yes {
        result.waiting = waiting_behind(operator, &result.resolved).await?;
    }
    Ok(result)
}

fn aggregate_of(entry: &InboxEvent) -> impl PartialEq {
    (
        &entry.consumer,
        &entry.source,
        &entry.aggregate_type,
        &entry.aggregate_id,
    )
}

/// The inner error is the reason for a rejection.
async fn resolve_one(
    tx: &mut PgConnection,
    stored: &InboxMessage,
    inbox_table: InboxTable,
    resolution: Resolution,
    last: i64,
    skipped: &mut Vec<(String, i64, i64)>,
) -> sqlx::Result<Result<(), String>> {
    let consumer = &stored.event.consumer;
    match (resolution, Envelope::read(&stored.message)) {
        (Resolution::Retry, _) if inbox_table == InboxTable::Parked => {}
        (Resolution::Retry, Err(error)) => {
            return Ok(Err(format!("{error}; it can only be discarded")));
        }
        (Resolution::Retry, Ok(event)) if event.sequence <= last => {
            return Ok(Err(format!(
                "its aggregate is already at sequence {last}; it can only be discarded"
            )));
        }
        (Resolution::Retry, Ok(event)) => {
            let in_flight = InFlight::new(consumer, stored.message.clone(), event, None);
            let state = ParkedState {
                failures: 1,
                ..ParkedState::default()
            };
            parked_store::park(
                tx,
                consumer,
                &in_flight,
                state,
                Some(Duration::ZERO),
                Some(&stored.event.reason),
            )
            .await?;
        }
        // A malformed message blocks no aggregate.
        (Resolution::Discard, Err(_)) => {}
        // Another event has this sequence. Without this row, the next delivery would conflict
        // again.
        (Resolution::Discard, Ok(event)) if event.sequence <= last => {
            let sql = "INSERT INTO processed_events (consumer, event_id) VALUES ($1, $2) ON CONFLICT DO NOTHING";
            sqlx::query(sql)
                .bind(consumer)
                .bind(event.id)
                .execute(tx)
                .await?;
        }
        (Resolution::Discard, Ok(event)) => {
            if parked_store::has_earlier_event(tx, consumer, &event).await? {
                return Ok(Err(
                    "an earlier event of its aggregate is parked or a dead letter: retry or discard the earlier event first".into()
                ));
            }
            inbox::skip(tx, consumer, &event).await?;
            if consumer == timeouts::NAME {
                inbox::aggregate_query(DISCARD_TIMEOUT, consumer, &event)
                    .bind(event.id)
                    .execute(&mut *tx)
                    .await?;
            }
            inbox::unpark(tx, consumer, &[&event]).await?;
            if event.sequence > last + 1 {
                skipped.push((
                    format!("{}/{}", event.aggregate.kind, event.aggregate.key),
                    last + 1,
                    event.sequence - 1,
                ));
            }
        }
    }
    Ok(Ok(()))
}

/// JSON has the payload in hexadecimal, so that the record loses nothing.
const DELETE_DEAD_LETTER: &str = "DELETE FROM dead_letters WHERE consumer = $1 AND dead_letter_id = $2 RETURNING to_jsonb(dead_letters)";

/// A discarded timeout has no row in `processed_events`, so retention would never remove its sequence.
const DISCARD_TIMEOUT: &str = "
    WITH timeout AS (DELETE FROM inbox_timeouts WHERE event_id = $5)
    DELETE FROM inbox_sequences WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4)";

const DELETE_PARKED: &str = "DELETE FROM parked_events WHERE consumer = $1 AND event_id = $2 RETURNING to_jsonb(parked_events)";

/// With one failure, the event is the first of the retries.
const MAKE_PARKED_DUE: &str = "
    UPDATE parked_events SET next_attempt_at = now(), scheduled_at = now(), attempts = 0, failures = least(failures, 1)
    WHERE consumer = $1 AND event_id = $2
    RETURNING to_jsonb(parked_events)";
