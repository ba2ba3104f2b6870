//! The inbox, which makes each event take effect once and in order, however often the broker
//! delivers it. Steps 7 and 9 of `docs/walkthrough.md` explain its two main tables,
//! `inbox_sequences` and `processed_events`.
//!
//! An event meets the inbox twice. Before the external call, `load` reads the event's state without
//! a lock, and `InboxState::verdict` says whether the call is worth making. After the call,
//! `record` raises `last_sequence` in the handler's transaction.

use std::cmp::Ordering;
use std::collections::HashSet;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{FromRow, PgConnection, PgExecutor, Postgres, Row};
use tracing::Span;
use uuid::Uuid;

use super::handlers::{Handlers, handler_key};
use super::releases::event_types::{self, KnownType};
use super::step::{ConsumerError, Outcome};
use crate::db::lease::Lease;
use crate::db::{Timestamp, column};
use crate::event::{CAUSED_BY_MESSAGE, Envelope, WireMessage};
use crate::outbox::derived;
use crate::telemetry::trace::{TraceLink, mark_failed};

/// An event that this process is working on, together with the message that carried the event.
#[derive(Debug)]
pub struct InFlight {
    pub message: WireMessage,
    pub event: Arc<Envelope>,
    /// Set if the event came from `parked_events`, and `None` if the event came from the broker.
    pub parked: Option<ParkedClaim>,
    /// Set if the transaction of an earlier event of the same aggregate has also applied or parked
    /// this event: see `aggregate_batch`.
    pub batch_outcome: OnceLock<Outcome>,
    /// The span in which the event's handler runs, and from which its log lines get their ids.
    pub span: Span,
    /// Set if this attempt has failed, for `end_span`.
    pub error_type: OnceLock<&'static str>,
}

impl InFlight {
    pub fn new(
        consumer: &str,
        message: WireMessage,
        mut event: Envelope,
        parked: Option<ParkedClaim>,
    ) -> Self {
        event.context.id_seed = Some(derived::derive_id(event.id, consumer));
        event.context.cause = Some(CAUSED_BY_MESSAGE.to_owned());
        // This attribute describes the consumed event's payload, so it would be false on the events
        // that the handler appends.
        event.context.extensions.remove("dataschema");
        Self {
            message,
            event: Arc::new(event),
            parked,
            batch_outcome: OnceLock::new(),
            span: Span::none(),
            error_type: OnceLock::new(),
        }
    }

    pub fn start_span(&mut self, consumer: &str, trace_link: TraceLink) {
        self.span = trace_link.process(consumer, Arc::make_mut(&mut self.event));
    }

    /// Records in the span what has become of the event. The outcome alone does not show a failure,
    /// because an event is also parked if it has only come too early.
    pub fn end_span(&self, result: &Result<Outcome, ConsumerError>) {
        if let Ok(outcome) = result {
            self.span.record("outcome", <&str>::from(outcome));
        }
        let error_of_inbox = match result {
            Ok(Outcome::Dead) => Some("dead_letter"),
            Err(ConsumerError::Database(_)) => Some("database"),
            Err(ConsumerError::LeaseNotRenewed) => Some("lease_not_renewed"),
            Ok(_) | Err(ConsumerError::Stopped) => None,
        };
        if let Some(error_type) = self.error_type.get().copied().or(error_of_inbox) {
            mark_failed(&self.span, error_type);
        }
    }

    /// Returns how often the event has failed, and how long ago it was parked. All values are zero
    /// for an event from the broker.
    pub fn state(&self) -> ParkedState {
        self.parked
            .as_ref()
            .map(|parked| parked.state)
            .unwrap_or_default()
    }

    /// The lease on a parked event. A message from the broker has none.
    pub(crate) fn lease(&self) -> Option<&Lease> {
        self.parked.as_ref()?.lease.as_deref()
    }

    /// Returns true if an aggregate batch has read the event from `parked_events`. Such an event has
    /// no task of its own.
    pub fn is_unclaimed(&self) -> bool {
        self.parked.is_some() && self.lease().is_none()
    }

    pub fn is_retry(&self) -> bool {
        self.state().failures > 0
    }

    /// A retry never shares a transaction, because an event that has failed before will probably fail
    /// again, and would roll back the other events.
    pub fn may_share_transaction(&self, handlers: &Handlers) -> bool {
        !self.is_retry() && handlers.may_share_transaction(&self.event)
    }
}

/// What an event brings along from `parked_events`.
#[derive(Debug, Default)]
pub struct ParkedClaim {
    pub state: ParkedState,
    /// `None` for an event that an aggregate batch has read without claiming it.
    pub(crate) lease: Option<Arc<Lease>>,
}

/// The history of a parked event.
#[derive(Debug, Clone, Copy, Default, FromRow)]
pub struct ParkedState {
    /// The number of failures that count towards a dead letter.
    pub attempts: i32,
    /// The number of all failures, including those during an outage. An event that has failed once
    /// through its own fault and five times in an outage has 1 attempt and 6 failures.
    pub failures: i32,
    /// The time since the event was first parked.
    pub age_seconds: f64,
}

/// What the inbox knows about one event and about the event's aggregate.
#[derive(Debug, FromRow)]
pub struct InboxState {
    /// The sequence that the aggregate has reached, or 0 before the aggregate's first event.
    pub last_sequence: i64,
    last_event_id: Option<Uuid>,
    last_event_time: Option<Timestamp>,
    /// The id of the processed event that has this event's sequence. `None` once retention has
    /// deleted that row of `processed_events`, and also if `last_event_id` gives the answer.
    sequence_owner: Option<Uuid>,
    is_processed: bool,
    is_dead: bool,
    pub is_parked: bool,
    #[sqlx(flatten)]
    known_type: KnownType,
    /// The database epoch in which this state was read.
    pub database_epoch: String,
}

/// Where an event stands in its aggregate, according to the inbox.
#[derive(Debug)]
pub enum Verdict {
    /// The event is the next one of its aggregate.
    Next,
    /// The event is a duplicate, or is stored as a dead letter already.
    AlreadyDone(Outcome),
    /// An earlier event of the aggregate has not taken effect yet. For example, this is event 3,
    /// and `last_sequence` is 1.
    OutOfOrder,
    /// A different event has taken this event's sequence. The text describes the conflict for an
    /// operator.
    Conflict(String),
}

impl InboxState {
    pub fn verdict(&self, event: &Envelope) -> Verdict {
        if self.is_processed {
            return Verdict::AlreadyDone(Outcome::Duplicate);
        }
        if self.is_dead {
            return Verdict::AlreadyDone(Outcome::Dead);
        }
        match event.sequence.cmp(&(self.last_sequence + 1)) {
            Ordering::Equal => Verdict::Next,
            Ordering::Greater => Verdict::OutOfOrder,
            // The aggregate is past this sequence, but `processed_events` lacks the event's id.
            // Either this is a late duplicate whose row retention has deleted, or it is a different
            // event under the same sequence. Without evidence of a different event, the event
            // counts as a duplicate.
            Ordering::Less => self
                .conflict(event)
                .map_or(Verdict::AlreadyDone(Outcome::Duplicate), Verdict::Conflict),
        }
    }

    /// Returns true if the event must wait for a release that has a handler for it.
    pub(super) fn must_wait(&self, handlers: &Handlers, event: &Envelope) -> bool {
        event_types::must_wait(handlers, &event.event_type, event.version, self.known_type)
    }

    /// Returns the evidence that a different event has taken this event's sequence, or `None` if
    /// the inbox has no such evidence.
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
            // The inbox no longer knows which event had this sequence, but the timestamps of an
            // aggregate's events rise with their sequences. So an event 2 that is newer than the
            // applied event 5 cannot be the original event 2.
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

/// Binds the parameters of a statement that records `events`. `skipped` has the ids of those without
/// a handler. The parameters $2 to $8 are arrays, with one element for each event.
pub fn record_query<'q>(
    sql: &'static str,
    consumer: &str,
    events: &[&InFlight],
    skipped: Vec<Uuid>,
) -> Query<'q, Postgres, PgArguments> {
    let lowest_derived_ids = events
        .iter()
        .map(|it| derived::derived_id_range(it.event.id).0);
    sqlx::query(sql)
        .bind(consumer) // $1
        .bind(column(events, |it| it.event.id)) // $2
        .bind(column(events, |it| &it.event.source)) // $3
        .bind(column(events, |it| &it.event.aggregate.kind)) // $4
        .bind(column(events, |it| &it.event.aggregate.key)) // $5
        .bind(column(events, |it| it.event.sequence)) // $6
        .bind(column(events, |it| it.event.appended_at().map(Timestamp))) // $7
        .bind(column(events, |it| it.message.stream_sequence)) // $8
        .bind(lowest_derived_ids.min()) // $9
        .bind(skipped) // $10
}

/// Reads the state of each event, in the order of `events`. The statement takes no lock, so a state
/// may be out of date as soon as it is returned, unless the caller has locked the aggregate.
pub async fn load(
    db: impl PgExecutor<'_>,
    consumer: &str,
    events: &[&Envelope],
) -> sqlx::Result<Vec<InboxState>> {
    sqlx::query(LOAD)
        .bind(consumer)
        .bind(column(events, |e| e.id))
        .bind(column(events, |e| &e.source))
        .bind(column(events, |e| &e.aggregate.kind))
        .bind(column(events, |e| &e.aggregate.key))
        .bind(column(events, |e| e.sequence))
        .bind(column(events, |e| handler_key(&e.event_type, e.version)))
        .bind(column(events, |e| &e.event_type))
        .try_map(|row| InboxState::from_row(&row))
        .fetch_all(db)
        .await
}

const LOAD: &str = "
    SELECT *, (SELECT database_epoch()),
           (SELECT is_ignored FROM inbox_event_types WHERE consumer = $1 AND event_type = ($8::text[])[ordinality])
    FROM inbox_load($1, $2, $3, $4, $5, $6, $7) WITH ORDINALITY";

/// [`load`] for a single event.
pub async fn load_one(
    db: impl PgExecutor<'_>,
    consumer: &str,
    event: &Envelope,
) -> sqlx::Result<InboxState> {
    let mut states = load(db, consumer, &[event]).await?;
    states.pop().ok_or(sqlx::Error::RowNotFound)
}

/// The result of [`record`]: which events have advanced their aggregates, and what else the
/// statement has read in the same round trip.
pub struct Advanced {
    /// The events that were still the next ones of their aggregates. Only these events may take
    /// effect in this transaction.
    pub event_ids: HashSet<Uuid>,
    /// True if a parked event has become the next event of its aggregate, and is due now.
    pub has_successor: bool,
    pub restore: RestoreSigns,
}

/// What `consumer::restore_guard` needs to know. You can read the main path without these fields.
#[derive(FromRow)]
pub struct RestoreSigns {
    /// The database epoch of this transaction.
    pub database_epoch: String,
    /// True if a handler of these events may have run before a restore of the database. The sign is
    /// that the outbox has recovered lost events which such a handler could have appended.
    pub follows_restore: bool,
    /// True if the database has lost changes that are not back yet, or if the reconciler may still
    /// find such changes.
    pub may_lack_changes: bool,
}

/// Records as processed each event that is still the next one of its aggregate. The statement is a
/// compare-and-set of `last_sequence`, and this is what makes a concurrent duplicate harmless: only
/// one transaction can raise it from 1 to 2. Step 9 of `docs/walkthrough.md` follows two instances
/// through that race.
///
/// The statement also sets `lock_timeout` for the rest of the transaction, in which the handlers
/// run.
pub async fn record(
    tx: &mut PgConnection,
    consumer: &str,
    events: &[&InFlight],
    skipped: Vec<Uuid>,
    lock_timeout: Duration,
) -> sqlx::Result<Advanced> {
    let row = record_query(RECORD, consumer, events, skipped)
        .bind(lock_timeout.as_millis().to_string()) // $11
        .fetch_one(tx)
        .await?;
    Ok(Advanced {
        event_ids: row
            .try_get::<Vec<Uuid>, _>("event_ids")?
            .into_iter()
            .collect(),
        has_successor: row.try_get("has_successor")?,
        restore: RestoreSigns::from_row(&row)?,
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
        -- Only event 1 may create the row. If a restore has removed the row since the lookup, event
        -- 5 would otherwise create the row again and skip events 1 to 4.
        WHERE (sequence = 1 OR inbox_has_aggregate($1, source, type, key))
          -- If all events are ignored, no BEGIN has passed the write barrier and set INBOX_LOCK_TIMEOUT.
          AND (SELECT CASE WHEN cardinality($10::uuid[]) < cardinality($2) THEN true
                           ELSE (outbox_check_write('handler'), set_config('lock_timeout', '1s', true)) IS NOT NULL END)
        -- All transactions lock their aggregates in this order, so that they cannot deadlock.
        ORDER BY key COLLATE "C", type, source
        ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
        SET last_sequence = excluded.last_sequence,
            last_event_id = excluded.last_event_id,
            last_event_time = excluded.last_event_time
        -- The compare of the compare-and-set: the event must still be the next one. PostgreSQL
        -- checks this condition after it has locked the row.
        WHERE stored.last_sequence = excluded.last_sequence - 1
        RETURNING last_event_id, source, aggregate_type, aggregate_id, last_sequence
    ), processed AS (
        INSERT INTO processed_events (
            consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence,
            stream_sequence, is_skipped
        )
        SELECT $1, advanced.*, ($8::bigint[])[array_position($2, last_event_id)],
               last_event_id = ANY ($10)
        FROM advanced
        RETURNING event_id
    )
    SELECT ARRAY(SELECT event_id FROM processed) AS event_ids,
           -- Deletes the parked copies of these events. Also makes the next event of each aggregate
           -- due, if that event has arrived early and is parked.
           inbox_unpark($1, array_agg(last_event_id), array_agg(source), array_agg(aggregate_type),
                        array_agg(aggregate_id), array_agg(last_sequence)) AS has_successor,
           -- The lock timeout for the handlers. Setting it here saves a round trip.
           set_config('lock_timeout', $11, true),
           -- The remaining columns are the RestoreSigns. The id of an appended event begins with the
           -- time of the consumed event, and $9 is the lowest such id.
           database_epoch(),
           EXISTS (SELECT FROM recovered_events WHERE event_id >= $9) AS follows_restore,
           EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
               OR EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> compared_epoch OR now() < scan_until)
               AS may_lack_changes
    FROM advanced"#;

/// Binds the consumer and the event's source, aggregate type and key as $1 to $4.
pub fn aggregate_query<'q>(
    sql: &'static str,
    consumer: &str,
    event: &Envelope,
) -> Query<'q, Postgres, PgArguments> {
    sqlx::query(sql)
        .bind(consumer)
        .bind(&event.source)
        .bind(&event.aggregate.kind)
        .bind(&event.aggregate.key)
}

/// Locks the event's aggregate until the end of the transaction, and then reads the event's state.
pub async fn lock(
    tx: &mut PgConnection,
    consumer: &str,
    event: &Envelope,
) -> sqlx::Result<InboxState> {
    aggregate_query(LOCK, consumer, event)
        .execute(&mut *tx)
        .await?;
    load_one(tx, consumer, event).await
}

/// `SELECT ... FOR UPDATE` would not do, because an aggregate has no row before its first event.
/// This statement inserts that row. If the row exists, `DO UPDATE` locks the row, and `WHERE false`
/// leaves its values as they are.
const LOCK: &str = "
    INSERT INTO inbox_sequences AS stored (consumer, source, aggregate_type, aggregate_id, last_sequence)
    VALUES ($1, $2, $3, $4, 0)
    ON CONFLICT (consumer, source, aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = stored.last_sequence WHERE false";
