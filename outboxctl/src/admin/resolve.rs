//! Retries or discards dead letters and parked events.
//!
//! Each aggregate is resolved in a transaction of its own. That transaction takes the same lock as
//! a consumer, so no handler can apply an event while an operator discards it. `plan` decides what
//! happens to each event, and `apply` does it. A dry run only plans, so it takes no lock.

use std::collections::HashMap;
use std::time::Duration;

use bytes::Bytes;
use futures::TryStreamExt;
use outbox_core::db::with_timeout;
use outbox_core::internal::shared::{
    InFlight, ParkedState, TIMEOUTS, Wait, aggregate_query, lock, park,
};
use outbox_core::nats::WireMessage;
use outbox_core::{Envelope, column};
use serde::Serialize;
use serde_json::json;
use sqlx::{AssertSqlSafe, FromRow, PgConnection, PgExecutor};
use uuid::Uuid;

use super::action::ActionInParts;
use super::error::OperatorError;
use super::hooks::required_timeouts;
use super::inbox::{InboxEvent, InboxFilter, InboxTable, inbox_events, waiting_behind};
use super::operator::{DryRun, Operator};
use super::timeouts::is_required;

/// The number of aggregates whose messages one statement reads.
const BATCH_SIZE: usize = 1_000;

/// How many messages, and about how many bytes of them, go into one row of the audit log. They pass
/// through memory several times over, and a `jsonb` value ends at 256 MB.
const MESSAGES_PER_PART: usize = 10;
const BYTES_PER_PART: usize = 1024 * 1024;

/// The limit for one batch of reads, or for the transaction of one aggregate.
const STEP_TIMEOUT: Duration = Duration::from_mins(5);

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
/// that it has already resolved stay resolved. From time to time, `progress` is called with the
/// number of events that it has worked through so far, and the total.
pub async fn resolve(
    operator: &Operator,
    inbox_table: InboxTable,
    resolution: Resolution,
    filter: &InboxFilter,
    dry_run: DryRun,
    progress: impl FnMut(usize, usize),
) -> Result<Resolved, OperatorError> {
    let events = inbox_events(operator, inbox_table, filter).await?;
    resolve_events(
        operator,
        inbox_table,
        resolution,
        filter,
        &events,
        dry_run,
        progress,
    )
    .await
}

/// Like [`resolve`], but changes only `events`, which must be in the order of [`inbox_events`]. Use
/// it to confirm a preview, because `filter` may match more by now. The audit log records `filter`.
pub async fn resolve_events(
    operator: &Operator,
    inbox_table: InboxTable,
    resolution: Resolution,
    filter: &InboxFilter,
    events: &[InboxEvent],
    dry_run: DryRun,
    mut progress: impl FnMut(usize, usize),
) -> Result<Resolved, OperatorError> {
    let command = Command {
        inbox_table,
        resolution,
        required_timeouts: &with_timeout(STEP_TIMEOUT, required_timeouts(operator)).await?,
    };
    let mut request = filter.selection.as_json();
    request["subscription"] = json!(filter.subscription);
    request["error"] = json!(filter.error);
    let details = json!({"request": request, "total": events.len()});
    let mut action = ActionInParts::new(operator, command.name(), details);
    let mut result = Resolved {
        command: command.name().to_owned(),
        unknown: unknown_ids(filter, events),
        ..Resolved::default()
    };
    let aggregates: Vec<&[InboxEvent]> = events.chunk_by(is_same_aggregate).collect();
    let mut done = 0;
    for batch in aggregates.chunks(BATCH_SIZE) {
        let stored = with_timeout(STEP_TIMEOUT, command.read(operator, batch)).await?;
        if dry_run == DryRun::Yes {
            let states = with_timeout(STEP_TIMEOUT, read_states(&operator.db, &stored)).await?;
            for (aggregate, state) in std::iter::zip(&stored, states) {
                result.add(command.plan(aggregate, state));
            }
            done += batch.iter().map(|listed| listed.len()).sum::<usize>();
            progress(done, events.len());
            continue;
        }
        for (aggregate, listed) in std::iter::zip(stored, batch) {
            let step = command.resolve_aggregate(operator, aggregate, &mut action, &mut result);
            with_timeout(STEP_TIMEOUT, step).await?;
            done += listed.len();
            progress(done, events.len());
        }
    }
    match dry_run {
        DryRun::Yes => result.waiting = waiting_behind(operator, &result.resolved).await?,
        DryRun::No => with_timeout(STEP_TIMEOUT, action.end()).await?,
    }
    Ok(result)
}

fn unknown_ids(filter: &InboxFilter, events: &[InboxEvent]) -> Vec<Uuid> {
    let found: Vec<Uuid> = events
        .iter()
        .flat_map(|event| [Some(event.id), event.event_id])
        .flatten()
        .collect();
    filter.selection.missing(&found)
}

/// A message that was malformed when it arrived has no aggregate, and so stands alone.
fn is_same_aggregate(a: &InboxEvent, b: &InboxEvent) -> bool {
    a.aggregate_id.is_some()
        && (&a.consumer, &a.source, &a.aggregate_type, &a.aggregate_id)
            == (&b.consumer, &b.source, &b.aggregate_type, &b.aggregate_id)
}

/// A selected event that is still in its table.
struct Stored<'a> {
    entry: &'a InboxEvent,
    /// The event without its payload, or why the message is malformed.
    event: Result<Envelope, String>,
    /// True while a consumer makes an attempt.
    is_leased: bool,
    payload_bytes: usize,
}

/// Returns the subscription and any well-formed event of one aggregate's events.
fn first_event<'a>(aggregate: &'a [Stored<'a>]) -> Option<(&'a str, &'a Envelope)> {
    aggregate
        .iter()
        .find_map(|stored| Some((&*stored.entry.consumer, stored.event.as_ref().ok()?)))
}

#[derive(FromRow)]
struct MessageRow {
    consumer: String,
    id: Uuid,
    is_leased: bool,
    #[sqlx(flatten)]
    message: WireMessage,
}

#[derive(Default, FromRow)]
struct AggregateState {
    last_sequence: i64,
    /// The lowest sequence among the parked events and dead letters that are not selected.
    first_unselected: Option<i64>,
}

/// What happens to the selected events of one aggregate.
#[derive(Default)]
struct Plan<'a> {
    resolved: Vec<&'a InboxEvent>,
    refused: Vec<(&'a InboxEvent, String)>,
    /// The discarded events that move their aggregate on, in sequence order.
    passed: Vec<&'a Envelope>,
    /// The discarded events whose sequences other events have taken.
    conflicts: Vec<Uuid>,
    skipped: Vec<(String, i64, i64)>,
    largest_payload_bytes: usize,
}

impl Resolved {
    fn add(&mut self, plan: Plan<'_>) {
        let refused = plan.refused.into_iter();
        self.refused
            .extend(refused.map(|(entry, reason)| (entry.clone(), reason)));
        self.resolved.extend(plan.resolved.into_iter().cloned());
        self.skipped.extend(plan.skipped);
    }
}

#[derive(Clone, Copy)]
struct Command<'r> {
    inbox_table: InboxTable,
    resolution: Resolution,
    required_timeouts: &'r [String],
}

impl Command<'_> {
    /// `operator_actions` stores this name, and the audit's SQL looks for it, so it must never change.
    fn name(self) -> &'static str {
        match (self.inbox_table, self.resolution) {
            (InboxTable::DeadLetters, Resolution::Retry) => "dead-letters retry",
            (InboxTable::DeadLetters, Resolution::Discard) => "dead-letters discard",
            (InboxTable::Parked, Resolution::Retry) => "parked retry",
            (InboxTable::Parked, Resolution::Discard) => "parked discard",
        }
    }

    /// Fills in the placeholders by which the statements of this file serve both tables.
    fn sql(self, template: &str) -> String {
        let (table, id, is_leased) = match self.inbox_table {
            InboxTable::DeadLetters => ("dead_letters", "dead_letter_id", "false"),
            InboxTable::Parked => ("parked_events", "event_id", IS_LEASED),
        };
        template
            .replace("{table}", table)
            .replace("{id}", id)
            .replace("{is_leased}", is_leased)
    }

    /// Reads the events of these aggregates. It drops each payload as it arrives, because a
    /// thousand large messages would not fit into memory.
    async fn read<'a>(
        self,
        operator: &Operator,
        aggregates: &[&'a [InboxEvent]],
    ) -> sqlx::Result<Vec<Vec<Stored<'a>>>> {
        let entries: Vec<&InboxEvent> = aggregates.iter().copied().flatten().collect();
        let mut rows = sqlx::query_as::<_, MessageRow>(AssertSqlSafe(self.sql(MESSAGES)))
            .bind(column(&entries, |entry| &entry.consumer))
            .bind(column(&entries, |entry| entry.id))
            .fetch(&operator.db);
        let mut found = HashMap::new();
        while let Some(row) = rows.try_next().await? {
            let event = match Envelope::read(&row.message) {
                Ok(mut event) => {
                    event.payload = Bytes::new();
                    event.attributes.clear();
                    Ok(event)
                }
                Err(error) => Err(error.to_string()),
            };
            let bytes = row.message.payload.len();
            found.insert((row.consumer, row.id), (event, row.is_leased, bytes));
        }
        let mut take = |entry: &'a InboxEvent| {
            let (event, is_leased, payload_bytes) =
                found.remove(&(entry.consumer.clone(), entry.id))?;
            Some(Stored {
                entry,
                event,
                is_leased,
                payload_bytes,
            })
        };
        Ok(aggregates
            .iter()
            .map(|listed| listed.iter().filter_map(&mut take).collect())
            .collect())
    }

    async fn resolve_aggregate(
        self,
        operator: &Operator,
        mut aggregate: Vec<Stored<'_>>,
        action: &mut ActionInParts<'_>,
        result: &mut Resolved,
    ) -> sqlx::Result<()> {
        let Some(entry) = aggregate.first().map(|stored| stored.entry) else {
            return Ok(());
        };
        let mut tx = operator.db.begin().await?;
        if let Some((consumer, event)) = first_event(&aggregate) {
            lock(&mut tx, consumer, event).await?;
        }
        // Since we read an event, a consumer may have claimed it, or somebody may have finished it.
        let locked: Vec<(Uuid, bool)> = sqlx::query_as(AssertSqlSafe(self.sql(LOCK)))
            .bind(&entry.consumer)
            .bind(column(&aggregate, |stored| stored.entry.id))
            .fetch_all(&mut *tx)
            .await?;
        let locked: HashMap<Uuid, bool> = locked.into_iter().collect();
        aggregate.retain(|stored| locked.contains_key(&stored.entry.id));
        for stored in &mut aggregate {
            stored.is_leased = locked[&stored.entry.id];
        }
        let mut states = read_states(&mut *tx, std::slice::from_ref(&aggregate)).await?;
        let plan = self.plan(&aggregate, states.pop().unwrap_or_default());
        if !plan.resolved.is_empty() {
            self.record(&mut tx, &entry.consumer, &plan, action).await?;
            self.apply(&mut tx, &entry.consumer, &plan).await?;
            tx.commit().await?;
        }
        result.add(plan);
        Ok(())
    }

    fn plan<'a>(self, aggregate: &'a [Stored<'a>], state: AggregateState) -> Plan<'a> {
        let mut plan = Plan::default();
        let mut last = state.last_sequence;
        // The first event that stays. No discard may move the aggregate past it.
        let mut first_kept = state.first_unselected.unwrap_or(i64::MAX);
        for stored in aggregate {
            let refusal = match (self.resolution, &stored.event) {
                (Resolution::Retry, _) if self.inbox_table == InboxTable::Parked => {
                    let retried = plan.resolved.last().and_then(|it| it.aggregate_sequence);
                    useless_retry(stored.entry, last.max(retried.unwrap_or(0)))
                }
                (Resolution::Retry, Err(error)) => {
                    Some(format!("{error}; it can only be discarded"))
                }
                (Resolution::Retry, Ok(event)) => (event.sequence <= last).then(|| {
                    format!("its aggregate is already at sequence {last}; it can only be discarded")
                }),
                // A malformed message blocks no aggregate, so it is enough to delete its row.
                (Resolution::Discard, Err(_)) => None,
                (Resolution::Discard, Ok(event))
                    if stored.entry.is_timeout_of(self.required_timeouts) =>
                {
                    Some(is_required(&event.event_type))
                }
                // The attempt may be charging the customer right now, and no discard can stop that.
                (Resolution::Discard, Ok(event)) if stored.is_leased => {
                    first_kept = first_kept.min(event.sequence);
                    Some(IS_IN_PROGRESS.to_owned())
                }
                (Resolution::Discard, Ok(event)) if event.sequence <= last => {
                    plan.conflicts.push(event.id);
                    None
                }
                (Resolution::Discard, Ok(event)) if event.sequence > first_kept => {
                    Some(HAS_EARLIER_EVENT.to_owned())
                }
                (Resolution::Discard, Ok(event)) => {
                    if event.sequence > last + 1 {
                        let name = format!("{}/{}", event.aggregate.kind, event.aggregate.key);
                        plan.skipped.push((name, last + 1, event.sequence - 1));
                    }
                    last = event.sequence;
                    plan.passed.push(event);
                    None
                }
            };
            match refusal {
                Some(reason) => plan.refused.push((stored.entry, reason)),
                None => plan.resolved.push(stored.entry),
            }
            plan.largest_payload_bytes = plan.largest_payload_bytes.max(stored.payload_bytes);
        }
        plan
    }

    /// Copies the rows of the resolved events into the audit log.
    async fn record(
        self,
        tx: &mut PgConnection,
        consumer: &str,
        plan: &Plan<'_>,
        action: &mut ActionInParts<'_>,
    ) -> sqlx::Result<()> {
        let mut skipped = &*plan.skipped;
        let fitting = BYTES_PER_PART / plan.largest_payload_bytes.max(1);
        for entries in plan.resolved.chunks(fitting.clamp(1, MESSAGES_PER_PART)) {
            let rows: serde_json::Value = sqlx::query_scalar(AssertSqlSafe(self.sql(ROWS)))
                .bind(consumer)
                .bind(column(entries, |entry| entry.id))
                .fetch_one(&mut *tx)
                .await?;
            // Keep the names of these keys. `audit` reads them to tell a discarded event from a
            // lost one, and `erase` to find the copies of a payload.
            let mut part = json!({"skipped": std::mem::take(&mut skipped)});
            part["events"] = rows;
            action.add_part(tx, part).await?;
        }
        action.count(tx, plan.resolved.len()).await
    }

    async fn apply(
        self,
        tx: &mut PgConnection,
        consumer: &str,
        plan: &Plan<'_>,
    ) -> sqlx::Result<()> {
        let change = match (self.resolution, self.inbox_table) {
            (Resolution::Retry, InboxTable::Parked) => MAKE_PARKED_DUE,
            (Resolution::Retry, InboxTable::DeadLetters) => {
                for entry in &plan.resolved {
                    park_again(tx, entry).await?;
                }
                DELETE
            }
            (Resolution::Discard, _) => {
                continue_without(tx, consumer, plan).await?;
                DELETE
            }
        };
        sqlx::query(AssertSqlSafe(self.sql(change)))
            .bind(consumer)
            .bind(column(&plan.resolved, |entry| entry.id))
            .execute(tx)
            .await?;
        Ok(())
    }
}

/// Says why a retry of this parked event would change nothing. The events of its aggregate up to
/// `last` have taken effect, or are being retried.
fn useless_retry(entry: &InboxEvent, last: i64) -> Option<String> {
    let is_next = entry.aggregate_sequence <= Some(last + 1);
    let obstacle = match (&entry.unhandled_type, &entry.next_attempt_at) {
        _ if entry.can_retry => return None,
        (Some(name), _) => &format!("it waits for a handler of {name}"),
        (None, Some(_)) => "its first attempt is due or has begun",
        (None, None) if is_next => return None,
        (None, None) => "it waits for an earlier event of its aggregate",
    };
    Some(format!("{obstacle}, so a retry changes nothing"))
}

const IS_IN_PROGRESS: &str =
    "a consumer is handling the event right now: wait until that attempt has ended";

const HAS_EARLIER_EVENT: &str = "an earlier event of its aggregate is parked or a dead letter: retry or discard the earlier event first";

/// Returns the state of each aggregate, in their order.
async fn read_states(
    db: impl PgExecutor<'_>,
    aggregates: &[Vec<Stored<'_>>],
) -> sqlx::Result<Vec<AggregateState>> {
    let firsts: Vec<_> = aggregates
        .iter()
        .map(|stored| first_event(stored))
        .collect();
    let selected: Vec<&Stored<'_>> = aggregates.iter().flatten().collect();
    sqlx::query_as(STATES)
        .bind(column(&firsts, |first| first.map(|(consumer, _)| consumer)))
        .bind(column(&firsts, |first| first.map(|(_, e)| &e.source)))
        .bind(column(&firsts, |first| {
            first.map(|(_, e)| &e.aggregate.kind)
        }))
        .bind(column(&firsts, |first| {
            first.map(|(_, e)| &e.aggregate.key)
        }))
        .bind(column(&selected, |stored| &stored.entry.consumer))
        .bind(column(&selected, |stored| stored.entry.id))
        .fetch_all(db)
        .await
}

/// Copies a dead letter into `parked_events`, where it is due at once.
async fn park_again(tx: &mut PgConnection, entry: &InboxEvent) -> sqlx::Result<()> {
    let message: WireMessage = sqlx::query_as(DEAD_LETTER)
        .bind(entry.id)
        .fetch_one(&mut *tx)
        .await?;
    let event = Envelope::read(&message).map_err(|error| sqlx::Error::Decode(error.into()))?;
    let in_flight = InFlight::new(&entry.consumer, message, event, None);
    let state = ParkedState {
        failures: 1,
        ..ParkedState::default()
    };
    let wait = Wait::Delay(Duration::ZERO, Some(&entry.reason));
    park(tx, &entry.consumer, &in_flight, state, wait).await?;
    Ok(())
}

/// Moves the aggregate past its discarded events, and makes the next event due.
///
/// It does so once, and not for each event. PostgreSQL keeps every version of a row that an open
/// transaction has written, so the 5,000th update of `last_sequence` would step over 4,999 others.
async fn continue_without(
    tx: &mut PgConnection,
    consumer: &str,
    plan: &Plan<'_>,
) -> sqlx::Result<()> {
    if !plan.conflicts.is_empty() {
        sqlx::query(MARK_PROCESSED)
            .bind(consumer)
            .bind(&plan.conflicts)
            .execute(&mut *tx)
            .await?;
    }
    let Some(last) = plan.passed.last() else {
        return Ok(());
    };
    let skip = aggregate_query(SKIP, consumer, last).bind(last.sequence);
    skip.execute(&mut *tx).await?;
    // Each timeout is an aggregate of its own.
    if consumer == TIMEOUTS {
        aggregate_query(DISCARD_TIMEOUT, consumer, last)
            .bind(last.id)
            .execute(&mut *tx)
            .await?;
    }
    let unpark = aggregate_query(UNPARK, consumer, last);
    unpark.bind(last.sequence).bind(last.id).execute(tx).await?;
    Ok(())
}

const SKIP: &str = "
    UPDATE inbox_sequences SET last_sequence = $5, last_event_id = NULL, last_event_time = NULL
    WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4) AND last_sequence < $5";

const UNPARK: &str =
    "SELECT inbox_unpark($1, ARRAY[$6], ARRAY[$2], ARRAY[$3], ARRAY[$4], ARRAY[$5])";

/// A lease lasts until `next_attempt_at`.
const IS_LEASED: &str = "(lease_id IS NOT NULL AND next_attempt_at > now()) IS TRUE";

const MESSAGES: &str = "
SELECT consumer, id, {is_leased} AS is_leased, subject, headers, payload, stream_sequence
FROM unnest($1::text[], $2::uuid[]) AS selected (name, id)
JOIN {table} ON {id} = id AND (consumer = name) IS TRUE";

const DEAD_LETTER: &str =
    "SELECT subject, headers, payload, stream_sequence FROM dead_letters WHERE dead_letter_id = $1";

// `IS TRUE` makes PostgreSQL use the primary key, as in `parked_store`.
const LOCK: &str = "SELECT {id}, {is_leased} FROM {table} WHERE (consumer = $1) IS TRUE AND {id} = ANY ($2) FOR UPDATE";

/// `to_jsonb` writes the payload in hexadecimal, so even a payload that is not valid text is kept
/// exactly.
const ROWS: &str = "
SELECT jsonb_agg(to_jsonb(stored) ORDER BY aggregate_sequence)
FROM {table} stored
WHERE (consumer = $1) IS TRUE AND {id} = ANY ($2)";

const DELETE: &str = "DELETE FROM {table} WHERE (consumer = $1) IS TRUE AND {id} = ANY ($2)";

/// `OFFSET 0` keeps the search a lookup by aggregate, even if the tables have no statistics yet.
const STATES: &str = "
SELECT coalesce((
           SELECT last_sequence FROM inbox_sequences
           WHERE (consumer, source, aggregate_type, aggregate_id) = (wanted.name, wanted.producer, wanted.type, wanted.key)
       ), 0) AS last_sequence,
       (
           SELECT min(aggregate_sequence) FROM (
               SELECT consumer, source, aggregate_type, aggregate_sequence, event_id AS id
               FROM parked_events WHERE aggregate_id = wanted.key
               UNION ALL
               SELECT consumer, source, aggregate_type, aggregate_sequence, dead_letter_id
               FROM dead_letters WHERE aggregate_id = wanted.key
               OFFSET 0
           ) stored
           WHERE (consumer, source, aggregate_type) = (wanted.name, wanted.producer, wanted.type)
             AND (consumer, id) NOT IN (SELECT * FROM unnest($5::text[], $6::uuid[]))
       ) AS first_unselected
FROM unnest($1::text[], $2::text[], $3::text[], $4::text[]) WITH ORDINALITY AS wanted (name, producer, type, key, index)
ORDER BY index";

/// Without this row, the next delivery of a discarded conflict would become a dead letter again.
const MARK_PROCESSED: &str = "
INSERT INTO processed_events (consumer, event_id) SELECT $1, unnest($2::uuid[]) ON CONFLICT DO NOTHING";

/// Deletes a discarded timeout, and its row of `inbox_sequences`. Retention would never remove that
/// row, because it finds timeouts through `processed_events`, where a discarded one has no entry.
const DISCARD_TIMEOUT: &str = "
    WITH timeout AS (DELETE FROM inbox_timeouts WHERE event_id = $5)
    DELETE FROM inbox_sequences WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $2, $3, $4)";

/// The consumer prefers the retries with the fewest failures. So `failures` goes back to at most 1,
/// or an event that has failed twenty times would still wait behind all the others.
///
/// A lease is kept. Without it, a second instance or a discard could take an event whose call is
/// under way.
const MAKE_PARKED_DUE: &str = "
    UPDATE parked_events
    SET next_attempt_at = CASE WHEN {is_leased} THEN next_attempt_at ELSE now() END,
        scheduled_at = now(), attempts = 0, failures = least(failures, 1)
    WHERE (consumer = $1) IS TRUE AND event_id = ANY ($2)";
