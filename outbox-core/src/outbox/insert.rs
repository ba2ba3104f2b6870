//! Inserts events into the outbox, for a `Transaction` or in a sqlx transaction of the application.

use serde::Serialize;
use sqlx::{Connection, PgConnection, PgTransaction};
use uuid::Uuid;

use super::{Error, derived, json};
use crate::db::column;
use crate::event::{AggregateId, DomainEvent, EventContext};
use crate::nats::wire::{check_extensions, is_event_type};
use crate::telemetry::metric;

/// Does the same as [`Transaction::append`](crate::Transaction::append), in a sqlx transaction that
/// you have begun yourself. Your commit does not wake the relay, so the relay finds the event at its
/// next poll, unless you notify [`Outbox::wakeup`](crate::Outbox::wakeup).
///
/// Only an `Outbox` knows whether your service's other instances use another database, so this
/// function never fails with `WriteRefusal::SecondDatabase`. On a second database your change
/// commits, and its event waits there unpublished until those other instances have stopped.
///
/// When the database is new, has restarted or was restored, this function waits up to ten seconds
/// for a [`Runtime`](crate::Runtime) in any process to reconcile the outbox. If the wait is not
/// enough, the function fails with `WriteRefusal::NotReconciled`, and you should retry the
/// transaction later.
///
/// Your transaction keeps its connection and its locks during that wait, and others may need
/// both. So at most two appends wait at once, and the others fail without waiting. An append also
/// fails as soon as another transaction waits for one of its locks.
///
/// The event and your change must commit together, so passing a plain connection does not compile:
///
/// ```compile_fail,E0308
/// # use outbox_core::{DomainEvent, EventContext, append};
/// # async fn example(event: &(impl DomainEvent + serde::Serialize), context: &EventContext, pool: sqlx::PgPool) {
/// let mut connection = pool.acquire().await.unwrap();
/// append(&mut connection, "ABC-1", 1, event, context).await;
/// # }
/// ```
pub async fn append<E: DomainEvent + Serialize>(
    tx: &mut PgTransaction<'_>,
    key: impl ToString,
    sequence: i64,
    event: &E,
    context: &EventContext,
) -> Result<Uuid, Error> {
    let event = NewEvent::new(key, sequence, event, context)?;
    sqlx::query("SELECT outbox_write_barrier()")
        .execute(&mut **tx)
        .await?;
    insert(tx, std::slice::from_ref(&event)).await?;
    Ok(event.id)
}

/// Does the same as [`Transaction::append_next`](crate::Transaction::append_next), in a sqlx
/// transaction that you have begun yourself. What [`append`] says about the relay and about restarts
/// holds here too.
///
/// Under `SERIALIZABLE`, this function does not look for sequences that you have passed to [`append`].
/// If you change to it from that function, first store your rows' versions, as
/// `docs/existing-rows.md` shows.
pub async fn append_next<E: DomainEvent + Serialize>(
    tx: &mut PgTransaction<'_>,
    key: impl ToString,
    event: &E,
    context: &EventContext,
) -> Result<Uuid, Error> {
    let key = key.to_string();
    // The write barrier must come first, because a restore also rolls the stored sequences back.
    // Until the outbox is reconciled, the next sequence could be one that was already published.
    sqlx::query("SELECT outbox_write_barrier()")
        .execute(&mut **tx)
        .await?;
    let sequence = next_sequence(tx, &key, event, context).await?;
    let event = NewEvent::new(key, sequence, event, context)?;
    insert(tx, std::slice::from_ref(&event)).await?;
    Ok(event.id)
}

/// Assigns the aggregate's next sequence, and locks the aggregate until the commit.
pub(super) async fn next_sequence<E: DomainEvent + Serialize>(
    tx: &mut PgConnection,
    key: &str,
    event: &E,
    context: &EventContext,
) -> Result<i64, Error> {
    // The event is validated first, because an invalid event must not use up a sequence. If the
    // caller committed anyway, consumers would wait for an event that does not exist.
    NewEvent::new(key, 1, event, context)?;
    Ok(sqlx::query_scalar("SELECT outbox_next_sequence($1, $2)")
        .bind(E::AGGREGATE)
        .bind(key)
        .fetch_one(tx)
        .await?)
}

pub(crate) struct NewEvent {
    pub id: Uuid,
    pub id_seed: Option<Uuid>,
    pub(super) aggregate: AggregateId,
    pub(super) sequence: i64,
    event_type: &'static str,
    version: u32,
    payload: String,
    headers: String,
}

impl NewEvent {
    pub(super) fn new<E: DomainEvent + Serialize>(
        key: impl ToString,
        sequence: i64,
        event: &E,
        context: &EventContext,
    ) -> Result<Self, Error> {
        const {
            assert!(
                is_event_type(E::TYPE),
                "DomainEvent::TYPE must be visible ASCII without * and >"
            )
        };
        let aggregate = AggregateId::new(E::AGGREGATE, key);
        if !aggregate.is_valid() {
            return Err(Error::InvalidAggregate);
        }
        check_extensions(context)?;
        Ok(Self {
            id: context.id_seed.map_or_else(Uuid::now_v7, |seed| {
                derived::event_id(seed, E::TYPE, &aggregate, sequence)
            }),
            id_seed: context.id_seed,
            aggregate,
            sequence,
            event_type: E::TYPE,
            version: E::VERSION,
            payload: json::to_json(event)?,
            headers: json::to_json(context)?,
        })
    }
}

/// Fails if the transaction has ended without the caller's knowledge.
///
/// If a nested `begin` is cancelled, sqlx 0.9 rolls back twice, which ends the outer transaction.
/// Without this check, each later statement would commit on its own, and `commit` would report
/// success although the earlier changes are gone.
pub(crate) fn ensure_open(tx: &PgConnection) -> Result<(), Error> {
    tx.is_in_transaction().ok_or(Error::TransactionEnded)
}

pub(super) async fn insert(tx: &mut PgConnection, events: &[NewEvent]) -> Result<(), Error> {
    insert_uncounted(tx, events).await?;
    for event in events {
        metric::count(metric::APPENDED, event.event_type);
    }
    Ok(())
}

/// A dry run calls this function directly. Otherwise the event of a probe would look like real work
/// to a dashboard or an alert.
pub(super) async fn insert_uncounted(
    tx: &mut PgConnection,
    events: &[NewEvent],
) -> Result<(), Error> {
    ensure_open(tx)?;
    if events.is_empty() {
        // If the caller has ignored a failed statement, PostgreSQL has aborted the transaction, and
        // `COMMIT` would roll back but report success. Any other statement fails in an aborted
        // transaction, so this empty `SELECT` brings the failure to light.
        sqlx::query("SELECT").execute(tx).await?;
        return Ok(());
    }
    let inserted = sqlx::query(APPEND)
        .bind(column(events, |e| e.id))
        .bind(column(events, |e| &e.aggregate.kind))
        .bind(column(events, |e| &e.aggregate.key))
        .bind(column(events, |e| e.sequence))
        .bind(column(events, |e| e.event_type))
        .bind(column(events, |e| e.version as i32))
        .bind(column(events, |e| &e.payload))
        .bind(column(events, |e| &e.headers))
        .execute(&mut *tx)
        .await?;
    let existing = events.len() as u64 - inserted.rows_affected();
    if existing > 0 {
        accept_repeated(tx, events, existing).await?;
    }
    Ok(())
}

/// Inserts each event into `outbox_events`, and its *delivery*, the row from which the relay works,
/// into `outbox_deliveries`. One statement writes both tables, so that no event exists without its
/// delivery.
///
/// If an event's id or sequence is taken, the statement skips that event. `accept_repeated` then
/// finds out whether the event is a harmless repeat or a conflict.
const APPEND: &str = "
    WITH appended AS (
        INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                                   event_type, event_version, payload, headers)
        SELECT * FROM unnest($1::uuid[], $2::text[], $3::text[], $4::bigint[],
                             $5::text[], $6::int[], $7::text[]::jsonb[], $8::text[]::jsonb[])
        ON CONFLICT DO NOTHING
        RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
    )
    INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
    SELECT * FROM appended";

/// Decides about an append in which `skipped` of the `events` were not inserted. That is fine only
/// for recovered events, whose changes a handler has now repeated: see `derived`.
async fn accept_repeated(
    tx: &mut PgConnection,
    events: &[NewEvent],
    skipped: u64,
) -> Result<(), Error> {
    let ids = column(events, |e| e.id);
    sqlx::query("SELECT outbox_ensure_sequences_are_free($1, $2, $3, $4)")
        .bind(&ids)
        .bind(column(events, |e| &e.aggregate.kind))
        .bind(column(events, |e| &e.aggregate.key))
        .bind(column(events, |e| e.sequence))
        .execute(&mut *tx)
        .await?;
    let resolve = "UPDATE recovered_events SET resolved_at = coalesce(resolved_at, now()) WHERE event_id = ANY ($1)";
    let repeated = sqlx::query(resolve).bind(&ids).execute(tx).await?;
    if repeated.rows_affected() < skipped {
        return Err(Error::DuplicateEvent);
    }
    Ok(())
}
