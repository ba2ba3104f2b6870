//! Append: a service records events in its own transaction, beside the change that they report.

use std::sync::Arc;

use sqlx::PgTransaction;
use uuid::Uuid;

use crate::database::{check_open, column};
use crate::event::{AggregateSequence, DomainEvent, EventContext, following_id};
use crate::measure;
use crate::recall::forgotten;
use crate::wire::is_token;

/// Why an event was not appended. The caller's transaction must be rolled back.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum AppendError {
    /// The event cannot be written as JSON.
    #[error("the event cannot be serialised")]
    Serialize(#[source] Arc<serde_json::Error>),
    /// The database refused the event, for example because its sequence is taken.
    #[error("the event was not stored")]
    Database(#[from] sqlx::Error),
}

impl From<serde_json::Error> for AppendError {
    fn from(error: serde_json::Error) -> Self {
        Self::Serialize(Arc::new(error))
    }
}

/// An event ready to be appended.
#[derive(Debug)]
pub struct NewEvent {
    id: Uuid,
    aggregate_type: &'static str,
    aggregate: AggregateSequence,
    event_type: &'static str,
    version: u32,
    payload: String,
    headers: String,
}

impl NewEvent {
    /// `event` with the sequence `aggregate.sequence`. Its id is new, or derived from the event that `context` names as
    /// the cause.
    fn new<E: DomainEvent>(
        aggregate: AggregateSequence,
        event: &E,
        context: &EventContext,
    ) -> Result<Self, serde_json::Error> {
        const { assert!(is_token(E::TYPE), "DomainEvent::TYPE must be one token of a subject, such as OrderCreated") };
        Ok(Self {
            id: context.cause.map_or_else(Uuid::now_v7, |cause| following_id(cause, E::TYPE, aggregate)),
            aggregate_type: E::AGGREGATE,
            aggregate,
            event_type: E::TYPE,
            version: E::VERSION,
            payload: serde_json::to_string(event)?,
            headers: serde_json::to_string(context)?,
        })
    }

    /// [`DomainEvent::TYPE`].
    pub fn event_type(&self) -> &'static str {
        self.event_type
    }

    /// The aggregate, and the event's sequence in it.
    pub fn aggregate(&self) -> AggregateSequence {
        self.aggregate
    }
}

/// The events that an aggregate has recorded and that are not appended yet.
///
/// An aggregate keeps one of these beside its state and records each change in it. The code that
/// saves the aggregate calls [`append_pending`] in the same transaction.
#[derive(Debug, Default)]
pub struct PendingEvents {
    events: Vec<NewEvent>,
    /// While this is set, [`append_pending`] appends none of the events, because one of them cannot be serialised.
    failure: Option<Arc<serde_json::Error>>,
}

impl PendingEvents {
    /// Records `event` with the sequence `aggregate.sequence`. [`append_pending`] reports an
    /// event that cannot be serialised.
    pub fn record<E: DomainEvent>(&mut self, aggregate: AggregateSequence, event: &E, context: &EventContext) {
        match NewEvent::new(aggregate, event, context) {
            Ok(event) => self.events.push(event),
            Err(error) => self.failure = Some(Arc::new(error)),
        }
    }

    /// The recorded events, the oldest first.
    pub fn events(&self) -> &[NewEvent] {
        &self.events
    }
}

/// Appends `event` with the sequence `aggregate.sequence`, in the caller's transaction: the relay publishes the event if
/// the caller commits, and only then. The caller holds the lock on the aggregate's row. Returns the event id.
///
/// Event and change must commit together, so a connection or a pool does not compile:
///
/// ```compile_fail,E0308
/// # use outbox_core::{AggregateSequence, AppendError, DomainEvent, EventContext, append};
/// # async fn outside<E: DomainEvent>(version: AggregateSequence, event: &E, context: &EventContext,
/// connection: &mut sqlx::PgConnection
/// # ) -> Result<(), AppendError> {
/// append(connection, version, event, context).await?;
/// # Ok(()) }
/// ```
///
/// ```compile_fail,E0308
/// # use outbox_core::{AggregateSequence, AppendError, DomainEvent, EventContext, append};
/// # async fn outside<E: DomainEvent>(version: AggregateSequence, event: &E, context: &EventContext,
/// pool: &sqlx::PgPool
/// # ) -> Result<(), AppendError> {
/// append(pool, version, event, context).await?;
/// # Ok(()) }
/// ```
///
/// ```
/// # use outbox_core::{AggregateSequence, AppendError, DomainEvent, EventContext, append};
/// # async fn inside<E: DomainEvent>(version: AggregateSequence, event: &E, context: &EventContext,
/// transaction: &mut sqlx::PgTransaction<'_>
/// # ) -> Result<(), AppendError> {
/// append(transaction, version, event, context).await?;
/// # Ok(()) }
/// ```
///
/// # Errors
/// [`AppendError`]; roll the transaction back.
pub async fn append<E: DomainEvent>(
    tx: &mut PgTransaction<'_>,
    aggregate: AggregateSequence,
    event: &E,
    context: &EventContext,
) -> Result<Uuid, AppendError> {
    let event = NewEvent::new(aggregate, event, context)?;
    insert(tx, &[&event]).await?;
    Ok(event.id)
}

/// Appends the events that these aggregates have recorded, with one statement and in order, and empties
/// them; otherwise as [`append`].
///
/// # Errors
/// [`AppendError`]; roll the transaction back. The pending events stay as they were. If the commit fails later, load the
/// aggregate again before you repeat the transaction, because the events are no longer pending.
pub async fn append_pending(
    tx: &mut PgTransaction<'_>,
    pending: impl IntoIterator<Item = &mut PendingEvents>,
) -> Result<(), AppendError> {
    let pending: Vec<&mut PendingEvents> = pending.into_iter().collect();
    if let Some(error) = pending.iter().find_map(|pending| pending.failure.as_ref()) {
        return Err(AppendError::Serialize(Arc::clone(error)));
    }
    let events: Vec<&NewEvent> = pending.iter().flat_map(|pending| &pending.events).collect();
    insert(tx, &events).await?;
    pending.into_iter().for_each(|pending| pending.events.clear());
    Ok(())
}

async fn insert(tx: &mut PgTransaction<'_>, events: &[&NewEvent]) -> Result<(), AppendError> {
    if events.is_empty() {
        return Ok(());
    }
    check_open(tx)?;
    let ids = column(events, |e| e.id);
    let appending = sqlx::query(APPEND)
        .bind(&ids)
        .bind(column(events, |e| e.aggregate_type))
        .bind(column(events, |e| e.aggregate.id))
        .bind(column(events, |e| e.aggregate.sequence))
        .bind(column(events, |e| e.event_type))
        .bind(column(events, |e| e.version as i32))
        .bind(column(events, |e| e.payload.as_str()))
        .bind(column(events, |e| e.headers.as_str()));
    let appended = appending.execute(&mut **tx).await?.rows_affected();
    let known = events.len() as u64 - appended;
    if known > 0 && forgotten::settle(tx, &ids).await? < known {
        return Err(sqlx::Error::Encode("the handler has appended two events of one type and sequence".into()).into());
    }
    events.iter().for_each(|event| measure::count(measure::APPENDED, event.event_type));
    Ok(())
}

/// One statement for both tables, so that no event exists without its delivery. `unnest` turns the columns
/// back into rows, so that many events cost one round trip. The delivery repeats the event's aggregate and
/// time, so that a claim reads one table only. ON CONFLICT: after a restored backup, the service has put such an event
/// back into the outbox from its stream.
const APPEND: &str = "
WITH appended AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                               event_type, event_version, payload, headers)
    SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence,
           event_type, event_version, payload::jsonb, headers::jsonb
    FROM unnest($1::uuid[], $2::text[], $3::uuid[], $4::bigint[], $5::text[], $6::int[], $7::text[], $8::text[])
         AS new (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                 event_type, event_version, payload, headers)
    ON CONFLICT (event_id) DO NOTHING
    RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM appended";
