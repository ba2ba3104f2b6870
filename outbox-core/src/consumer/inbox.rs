//! The inbox: which events have taken effect, and the last sequence of each aggregate.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgConnection, PgExecutor, Postgres, Row};
use uuid::Uuid;

use crate::db::{Timestamp, column};
use crate::event::{Envelope, WireMessage};
use crate::outbox::derived;

/// The outcome of a message. Each outcome is committed, so the message may be acknowledged.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Outcome {
    /// The event took effect now.
    Applied,
    /// The event took effect before.
    Duplicate,
    /// The event waits in the database, for its next attempt or for an earlier event.
    Parked,
    /// The message is a dead letter.
    Dead,
}

/// An event in flight.
#[derive(Debug)]
pub struct InFlight {
    pub message: WireMessage,
    pub event: Arc<Envelope>,
    /// Set if it came from `parked_events` and not from the broker.
    pub parked: Option<ParkedState>,
    /// Set if the transaction of an earlier event has dealt with it: see `aggregate_batch`.
    pub batch_outcome: OnceLock<Outcome>,
}

impl InFlight {
    pub fn new(
        consumer: &str,
        message: WireMessage,
        mut event: Envelope,
        parked: Option<ParkedState>,
    ) -> Self {
        event.context.id_seed = Some(derived::derive_id(event.id, consumer));
        Self {
            message,
            event: Arc::new(event),
            parked,
            batch_outcome: OnceLock::new(),
        }
    }

    /// An event from the broker has not failed yet.
    pub fn state(&self) -> ParkedState {
        self.parked.unwrap_or_default()
    }

    pub fn is_retry(&self) -> bool {
        self.state().failures > 0
    }
}

/// Names a handler in `inbox_subscriptions`. Statements that compare a stored event with it build
/// the same text.
pub fn handler_key(event_type: &str, version: u32) -> String {
    format!("{event_type} v{version}")
}

#[derive(Debug, Clone, Copy, Default, FromRow)]
pub struct ParkedState {
    /// The failures that count towards a dead letter.
    pub attempts: i32,
    /// All failures, including those of an outage.
    pub failures: i32,
    pub age_seconds: f64,
}

/// The inbox state of an event and its aggregate.
#[derive(Debug, FromRow)]
pub struct State {
    /// 0 before the aggregate's first event.
    pub last_sequence: i64,
    last_event_id: Option<Uuid>,
    last_event_time: Option<Timestamp>,
    /// The processed event that has this event's sequence, until retention deletes it.
    sequence_owner: Option<Uuid>,
    is_processed: bool,
    is_dead: bool,
    pub is_parked: bool,
    /// Some running release has a handler for the event's type and version.
    pub has_handler: bool,
    /// The database epoch in which this state was read.
    pub database_epoch: String,
}

#[derive(Debug)]
pub enum Verdict {
    /// The event is the next one of its aggregate.
    Next,
    /// It is a duplicate or a dead letter.
    Recorded(Outcome),
    /// An earlier event has not taken effect.
    OutOfOrder,
    /// Another event has taken its sequence.
    Conflict(String),
}

impl State {
    pub fn verdict(&self, event: &Envelope) -> Verdict {
        if self.is_processed {
            return Verdict::Recorded(Outcome::Duplicate);
        }
        if self.is_dead {
            return Verdict::Recorded(Outcome::Dead);
        }
        match event.sequence.cmp(&(self.last_sequence + 1)) {
            Ordering::Equal => Verdict::Next,
            Ordering::Greater => Verdict::OutOfOrder,
            // The aggregate is past this sequence, and the id is unknown. Either retention has
            // deleted the id, or this is another event.
            Ordering::Less => self
                .conflict(event)
                .map_or(Verdict::Recorded(Outcome::Duplicate), Verdict::Conflict),
        }
    }

    /// Returns the evidence that another event has taken this sequence.
    fn conflict(&self, event: &Envelope) -> Option<String> {
        let Envelope {
            id,
            sequence,
            aggregate,
            ..
        } = event;
        let problem = match self.sequence_owner.or(self
            .last_event_id
            .filter(|_| *sequence == self.last_sequence))
        {
            Some(owner) if owner != *id => format!("which event {owner} has taken"),
            // The timestamps of an aggregate's events rise with their sequences.
            None if Timestamp(event.appended_at()?) > self.last_event_time? => {
                match self.last_event_id {
                    Some(last) => format!(
                        "and is newer than event {last} with sequence {}",
                        self.last_sequence
                    ),
                    None => format!(
                        "and is newer than the erasure up to sequence {}",
                        self.last_sequence
                    ),
                }
            }
            _ => return None,
        };
        Some(format!(
            "event {id} has sequence {sequence} of {} {}, {problem}",
            aggregate.kind, aggregate.key
        ))
    }
}

/// Binds the consumer as $1, and the ids, sources, aggregate types, keys and sequences of `events`
/// as the arrays $2 to $6.
fn bind_events<'q>(
    sql: &'static str,
    consumer: &str,
    events: &[&Envelope],
) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(sql)
        .bind(consumer)
        .bind(column(events, |e| e.id))
        .bind(column(events, |e| &e.source))
        .bind(column(events, |e| &e.aggregate.kind))
        .bind(column(events, |e| &e.aggregate.key))
        .bind(column(events, |e| e.sequence))
}

/// Also binds the times and stream sequences as $7 and $8, and the lowest id that a handler can
/// append as $9.
pub fn record_query<'q>(
    sql: &'static str,
    consumer: &str,
    events: &[&InFlight],
) -> Query<'q, Postgres, PgArguments> {
    bind_events(sql, consumer, &column(events, |d| &*d.event))
        .bind(column(events, |d| d.event.appended_at().map(Timestamp)))
        .bind(column(events, |d| d.message.stream_sequence))
        .bind(
            events
                .iter()
                .map(|d| derived::derived_id_range(d.event.id).0)
                .min(),
        )
}

/// Reads the state of each event, in the order of `events`. It takes no lock.
pub async fn load(
    db: impl PgExecutor<'_>,
    consumer: &str,
    events: &[&Envelope],
) -> sqlx::Result<Vec<State>> {
    bind_events(
        "SELECT *, (SELECT database_epoch()) FROM inbox_load($1, $2, $3, $4, $5, $6, $7)",
        consumer,
        events,
    )
    .bind(column(events, |e| handler_key(&e.event_type, e.version)))
    .try_map(|row| State::from_row(&row))
    .fetch_all(db)
    .await
}

pub struct Recorded {
    /// The events that may take effect in this transaction.
    pub event_ids: HashSet<Uuid>,
    /// The outbox has events that a restore had lost, and that a handler of these events may have
    /// appended.
    pub follows_restore: bool,
    /// A parked event is now the next one of its aggregate.
    pub has_successor: bool,
    /// The database epoch of this transaction.
    pub database_epoch: String,
}

/// Records as processed each event that is still the next one of its aggregate. This statement is
/// what makes a concurrent duplicate harmless:
///
/// 1. Two instances get event 2 of an order. Both look it up, and both see that it is next.
/// 2. The first raises the aggregate's `last_sequence` from 1 to 2, which locks that row.
/// 3. The second waits for the lock. If the first commits, it finds 2 and not 1, so it records
///    nothing and runs no handler. If the first rolls back, the second applies the event.
pub async fn record(
    tx: &mut PgConnection,
    consumer: &str,
    events: &[&InFlight],
    lock_timeout: Duration,
) -> sqlx::Result<Recorded> {
    let row = record_query(RECORD, consumer, events)
        .bind(lock_timeout.as_millis().to_string())
        .fetch_one(tx)
        .await?;
    Ok(Recorded {
        event_ids: row.try_get::<Vec<Uuid>, _>(0)?.into_iter().collect(),
        follows_restore: row.try_get(1)?,
        has_successor: row.try_get(2)?,
        database_epoch: row.try_get(3)?,
    })
}

const RECORD: &str = r#"
    WITH advanced AS (
        INSERT INTO inbox_sequences AS stored (
            consumer, source, aggregate_type, aggregate_id,
            last_sequence, last_event_id, last_event_time
        )
        SELECT $1, source, type, key, sequence, id, time
        FROM unnest($2::uuid[], $3::text[], $4::text[], $5::text[], $6::bigint[], $7::timestamptz[])
            AS event (id, source, type, key, sequence, time)
        -- Only event 1 may create the row. If a restore has removed it since the lookup, a later
        -- event would otherwise skip all earlier ones.
        WHERE sequence = 1 OR inbox_has_aggregate($1, source, type, key)
        -- All transactions lock in this order, so that two of them cannot deadlock.
        ORDER BY key COLLATE "C", type, source
        ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
        SET last_sequence = excluded.last_sequence,
            last_event_id = excluded.last_event_id,
            last_event_time = excluded.last_event_time
        -- The event is still the next one. PostgreSQL checks this after it has the row's lock.
        WHERE stored.last_sequence = excluded.last_sequence - 1
        RETURNING last_event_id, source, aggregate_type, aggregate_id, last_sequence
    ), processed AS (
        INSERT INTO processed_events (
            consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
            stream_sequence
        )
        SELECT $1, advanced.*, ($8::bigint[])[array_position($2, last_event_id)] FROM advanced
        RETURNING event_id
    )
    SELECT ARRAY(SELECT event_id FROM processed),
           -- Did one of these handlers run before a restore? The ids that it appended begin with
           -- the time of its event, and $9 is the lowest of them. Nearly always there is no row.
           EXISTS (SELECT FROM recovered_events WHERE event_id >= $9),
           -- Wakes the next event of each aggregate, if it has arrived early and is parked.
           inbox_unpark($1, array_agg(last_event_id), array_agg(source), array_agg(aggregate_type),
                        array_agg(aggregate_id), array_agg(last_sequence)),
           database_epoch(),
           -- For the handlers' statements. Here it needs no round trip of its own.
           set_config('lock_timeout', $10, true)
    FROM advanced"#;

/// Deletes the parked copies of these events, and makes their parked successors due. The caller has
/// locked their aggregates.
#[cfg(feature = "admin")]
pub async fn unpark(
    tx: &mut PgConnection,
    consumer: &str,
    events: &[&Envelope],
) -> sqlx::Result<()> {
    bind_events(
        "SELECT inbox_unpark($1, $2, $3, $4, $5, $6)",
        consumer,
        events,
    )
    .execute(tx)
    .await?;
    Ok(())
}
