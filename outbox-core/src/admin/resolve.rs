//! Retries or discards dead letters and parked events.
//!
//! Each aggregate is resolved in a transaction of its own. That transaction takes the same lock as
//! a consumer, so no handler can apply an event while an operator discards it. A dry run does the
//! same work and rolls it back, so it also shows which events would be refused.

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
    /// Makes the event due now, and resets its attempts to zero.
    Retry,
    /// Gives the event up, so that the later events of its aggregate can take effect. The audit log
    /// keeps the event's message.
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
    /// The events that could not be retried or discarded, each with the reason.
    pub refused: Vec<(InboxEvent, String)>,
    /// Selected ids that are not in the table.
    pub unknown: Vec<Uuid>,
    /// The ranges of sequences that never arrived, and that a discard skips too. For example, if
    /// order 42 is at sequence 1 and you discard its event 5, this has `("order/42", 2, 4)`.
    pub skipped: Vec<(String, i64, i64)>,
}

/// Retries or discards the selected events. If an error ends the command halfway, the aggregates
/// that it has already resolved stay resolved. After each aggregate, `progress` is called with the
/// number of events that it has worked through so far, and the total.
pub async fn resolve(
    operator: &Operator,
    inbox_table: InboxTable,
    resolution: Resolution,
    filter: &InboxFilter,
    dry_run: DryRun,
    mut progress: impl FnMut(usize, usize),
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
    // `operator_actions` stores this name, and the audit's SQL looks for it, so it must never change.
    let command = match (inbox_table, resolution) {
        (InboxTable::DeadLetters, Resolution::Retry) => "dead-letters retry",
        (InboxTable::DeadLetters, Resolution::Discard) => "dead-letters discard",
        (InboxTable::Parked, Resolution::Retry) => "parked retry",
        (InboxTable::Parked, Resolution::Discard) => "parked discard",
    };
    let mut result = Resolved {
        command: command.to_owned(),
        unknown: filter.selection.missing(&ids),
        ..Resolved::default()
    };
    let total = messages.len();
    let mut done = 0;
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
            // The row is gone if a consumer or another operator has finished the event since we
            // listed it.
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
            // Keep the names of these keys. `audit` reads them to tell a discarded event from a
            // lost one, and `erase` to find the copies of a payload.
            let details =
                json!({"request": filter.selection.as_json(), "events": rows, "skipped": skipped});
            record(operator, &mut tx, &result.command, rows.len(), details).await?;
            tx.commit().await?;
        }
        result.skipped.extend(skipped);
        done += messages.len();
        progress(done, total);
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

/// Retries or discards one event, whose row the caller has already deleted or made due. `last` is
/// the aggregate's `last_sequence`. The inner error says why the event is refused, and the caller
/// then rolls back to its savepoint, which restores the row.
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
                parked_store::Wait::Delay(Duration::ZERO, Some(&stored.event.reason)),
            )
            .await?;
        }
        // A malformed message blocks no aggregate, so deleting its row was enough.
        (Resolution::Discard, Err(_)) => {}
        // This is a conflict: another event has taken the sequence. Record the discarded event as
        // processed, or its next delivery would become a dead letter again.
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

/// Returns the deleted row for the audit log. `to_jsonb` writes the payload in hexadecimal, so even
/// a payload that is not valid text is kept exactly.
const DELETE_DEAD_LETTER: &str = "DELETE FROM dead_letters WHERE consumer = $1 AND dead_letter_id = $2 RETURNING to_jsonb(dead_letters)";

/// Deletes a discarded timeout, and its row of `inbox_sequences`. Retention would never remove that
/// row, because it finds timeouts through `processed_events`, where a discarded one has no entry.
const DISCARD_TIMEOUT: &str = "
    WITH timeout AS (DELETE FROM inbox_timeouts WHERE event_id = $5)
    DELETE FROM inbox_sequences WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4)";

const DELETE_PARKED: &str = "DELETE FROM parked_events WHERE consumer = $1 AND event_id = $2 RETURNING to_jsonb(parked_events)";

/// The consumer prefers the retries with the fewest failures. So `failures` goes back to at most 1,
/// or an event that has failed twenty times would still wait behind all the others.
const MAKE_PARKED_DUE: &str = "
    UPDATE parked_events SET next_attempt_at = now(), scheduled_at = now(), attempts = 0, failures = least(failures, 1)
    WHERE consumer = $1 AND event_id = $2
    RETURNING to_jsonb(parked_events)";
