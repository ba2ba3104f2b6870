//! The producer's side: a transaction that commits a change together with its events.

pub(crate) mod barrier;
pub(crate) mod derived;
pub(crate) mod states;

use std::ops::{Deref, DerefMut};
use std::sync::Arc;

use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::types::Json;
use sqlx::{Connection, PgConnection, PgPool, PgTransaction};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use uuid::Uuid;

use crate::crash_point;
use crate::db::column;
use crate::event::{AggregateId, DomainEvent, EventContext};
use crate::nats::wire::{WireError, check_extensions, is_event_type};
use crate::outbox::barrier::{WriteBarrier, Writer};
use crate::relay::wakeup::Wakeup;
use crate::telemetry::health::Health;
use crate::telemetry::metric;
use crate::telemetry::trace::TraceLink;
use crate::util::bulkhead::Bulkhead;

/// A handle to the outbox in one database. Create one for each process, and clone it.
///
/// # Examples
///
/// ```
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderPaid { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderPaid {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderPaid";
/// # }
/// use outbox_core::{EventContext, Outbox};
///
/// async fn pay(outbox: &Outbox, order_id: i64) -> anyhow::Result<()> {
///     let mut tx = outbox.begin(&EventContext::new("request-1")).await?;
///     // The update locks the row, so the order's events commit in the order of their versions.
///     let version: i64 = sqlx::query_scalar(
///         "UPDATE orders SET paid = true, version = version + 1 WHERE id = $1 RETURNING version",
///     )
///     .bind(order_id)
///     .fetch_one(&mut *tx)
///     .await?;
///     tx.append(order_id, version, &OrderPaid { order_id })?;
///     tx.commit().await?;
///     Ok(())
/// }
/// ```
#[derive(Debug, Clone)]
pub struct Outbox {
    pub(crate) db: PgPool,
    /// The connections of `db` that consumers may use for single events. All subscriptions share
    /// it, as they share the pool.
    pub(crate) single_event_connections: Bulkhead,
    /// One permit for each transaction that this handle and its clones may have open.
    transactions: Arc<Semaphore>,
    /// `SET LOCAL` statements that precede each transaction.
    settings: Arc<str>,
    pub(crate) wakeup: Wakeup,
    /// Notified by each commit that has scheduled a timeout.
    pub(crate) timeout_scheduled: Wakeup,
    pub(crate) barrier: WriteBarrier,
    pub(crate) health: Health,
    pub(crate) trace_link: TraceLink,
}

impl Outbox {
    /// The outbox behind the application's own pool. [`migrate`](crate::migrate) creates its
    /// tables.
    pub fn new(db: PgPool) -> Self {
        Self {
            single_event_connections: single_event_connections(db.options().get_max_connections()),
            transactions: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            settings: Arc::default(),
            db,
            wakeup: Wakeup::default(),
            timeout_scheduled: Wakeup::default(),
            barrier: WriteBarrier::default(),
            health: Health::default(),
            trace_link: TraceLink::default(),
        }
    }

    /// The same outbox through another pool.
    pub(crate) fn with_pool(&self, db: PgPool) -> Self {
        Self { db, ..self.clone() }
    }

    /// The same outbox with a bulkhead of its own: the new handle and its clones hold at most
    /// `connections` transactions. So requests that wait for a lock cannot take the connections of
    /// the consumers, nor the reverse.
    #[must_use]
    pub fn with_connection_limit(&self, connections: u32) -> Self {
        Self {
            single_event_connections: single_event_connections(connections),
            transactions: Arc::new(Semaphore::new(connections as usize)),
            ..self.clone()
        }
    }

    /// Gives each transaction these PostgreSQL settings, such as `("lock_timeout", "10s")`. They
    /// share the round trip of `BEGIN` and end with the transaction, so they also work through a
    /// pooler.
    #[must_use]
    pub fn with_settings<'a>(
        self,
        settings: impl IntoIterator<Item = (&'static str, &'a str)>,
    ) -> Self {
        let statements = settings
            .into_iter()
            .map(|(name, value)| format!("SET LOCAL {name} = '{}'; ", value.replace('\'', "''")));
        Self {
            settings: statements.collect::<String>().into(),
            ..self
        }
    }

    /// Makes the background tasks report failures to `health`, and join their spans to traces
    /// through `trace_link`.
    #[must_use]
    pub fn with_telemetry(self, health: Health, trace_link: TraceLink) -> Self {
        Self {
            health,
            trace_link,
            ..self
        }
    }

    /// The pool of this handle.
    pub fn pool(&self) -> &PgPool {
        &self.db
    }

    /// Wakes the relay. Only callers of the free function [`append`] need it.
    pub fn wakeup(&self) -> Wakeup {
        self.wakeup.clone()
    }

    /// Begins a transaction whose events carry `context`.
    ///
    /// # Errors
    /// After a restart or a restore of the database, this waits up to 3 s for the
    /// [`Runtime`](crate::Runtime) to reconcile the outbox. Then it fails with an error of class
    /// [`WriteBarrier`](crate::db::DbErrorClass::WriteBarrier), and you should retry later.
    pub async fn begin(&self, context: &EventContext) -> sqlx::Result<Transaction> {
        let mut tx = self.begin_as(Writer::Application).await?;
        tx.with_context(context);
        Ok(tx)
    }

    pub(crate) async fn begin_as(&self, writer: Writer) -> sqlx::Result<Transaction> {
        let permit = timeout(
            self.db.options().get_acquire_timeout(),
            Arc::clone(&self.transactions).acquire_owned(),
        );
        let Ok(Ok(permit)) = permit.await else {
            return Err(sqlx::Error::PoolTimedOut);
        };
        let inner = self.barrier.begin(&self.db, &self.settings, writer).await?;
        Ok(Transaction {
            inner,
            _permit: permit,
            context: None,
            events: Vec::new(),
            has_timeout: false,
            wakeup: self.wakeup.clone(),
            timeout_scheduled: self.timeout_scheduled.clone(),
        })
    }
}

/// One connection stays free for lookups and shared commits, and half of the pool for first
/// attempts. Of a large pool, which the application uses too, only ten connections count.
fn single_event_connections(connections: u32) -> Bulkhead {
    let connections = connections.clamp(1, 10) as usize;
    Bulkhead::new(connections - 1, connections / 2)
}

/// A database transaction that can append events. It dereferences to its connection, and rolls back
/// when dropped.
///
/// # Examples
///
/// ```
/// # #[derive(serde::Serialize, serde::Deserialize)]
/// # struct OrderPaid { order_id: i64 }
/// # impl outbox_core::DomainEvent for OrderPaid {
/// #     const AGGREGATE: &'static str = "order";
/// #     const TYPE: &'static str = "OrderPaid";
/// # }
/// use outbox_core::Transaction;
///
/// /// A function of the application that knows nothing of the outbox.
/// async fn mark_paid(tx: &mut sqlx::PgTransaction<'_>, id: i64) -> sqlx::Result<()> {
///     sqlx::query("UPDATE orders SET paid = true WHERE id = $1").bind(id).execute(&mut **tx).await?;
///     Ok(())
/// }
///
/// async fn pay(mut tx: Transaction, order_id: i64) -> anyhow::Result<()> {
///     mark_paid(tx.as_sqlx(), order_id).await?;
///     tx.append_next(order_id, &OrderPaid { order_id }).await?;
///     tx.commit().await?;
///     Ok(())
/// }
/// ```
#[derive(Debug)]
pub struct Transaction {
    inner: PgTransaction<'static>,
    _permit: OwnedSemaphorePermit,
    pub(crate) context: Option<EventContext>,
    /// Buffered until the commit, so that one statement inserts them all.
    pub(crate) events: Vec<NewEvent>,
    pub(crate) has_timeout: bool,
    wakeup: Wakeup,
    timeout_scheduled: Wakeup,
}

impl Transaction {
    /// Appends `event` to the aggregate with this key, and returns the event id.
    ///
    /// `sequence` starts at 1 and rises by one with each event of the aggregate, usually as the
    /// version column of a row that this transaction has locked. Never delete that row: a new one
    /// would start at 1 again.
    ///
    /// The event is buffered until the commit, so a rollback to a savepoint does not remove it.
    pub fn append<E: DomainEvent + Serialize>(
        &mut self,
        key: impl ToString,
        sequence: i64,
        event: &E,
    ) -> Result<Uuid, AppendError> {
        let context = self.context.as_ref().ok_or(AppendError::NoContext)?;
        let event = NewEvent::new(key, sequence, event, context)?;
        let id = event.id;
        self.events.push(event);
        Ok(id)
    }

    /// Like [`append`](Self::append), but the library assigns the sequence and locks the aggregate
    /// until the commit. It suits a table without a version column, or one whose versions did not
    /// start with its events. Use only one form for an aggregate.
    pub async fn append_next<E: DomainEvent + Serialize>(
        &mut self,
        key: impl ToString,
        event: &E,
    ) -> Result<Uuid, AppendError> {
        let key = key.to_string();
        let context = self.context.as_ref().ok_or(AppendError::NoContext)?;
        let sequence = next_sequence(&mut self.inner, &key, event, context).await?;
        self.append(key, sequence, event)
    }

    /// Returns the event that the outbox holds under this key and sequence, if the event is an `E`.
    /// It finds neither the events of this transaction nor those that retention has deleted.
    ///
    /// An event that was handled before must lead to the same events again, because consumers have
    /// seen those. If your handler's result depends on another system, whose answer may have changed
    /// since, ask here what you decided the first time.
    ///
    /// # Errors
    /// The database cannot be read, or the stored payload is not an `E`.
    pub async fn find_event<E: DomainEvent + DeserializeOwned + Send + Unpin + 'static>(
        &mut self,
        key: impl ToString,
        sequence: i64,
    ) -> sqlx::Result<Option<E>> {
        let found: Option<Json<E>> = sqlx::query_scalar(FIND_EVENT)
            .bind(E::AGGREGATE)
            .bind(key.to_string())
            .bind(sequence)
            .bind(E::TYPE)
            .fetch_optional(&mut *self.inner)
            .await?;
        Ok(found.map(|Json(event)| event))
    }

    /// The sqlx transaction inside, for functions that take `&mut sqlx::Transaction`.
    pub fn as_sqlx(&mut self) -> &mut PgTransaction<'static> {
        &mut self.inner
    }

    /// Sets the context of the following events, in a transaction that serves several requests or
    /// consumed events.
    pub fn with_context(&mut self, context: &EventContext) -> &mut Self {
        self.context = Some(context.clone());
        self
    }

    /// Stores the events, commits, and wakes the relay.
    ///
    /// # Errors
    /// [`AppendError::Database`], for example if a sequence is taken. The error has the class
    /// [`WriteBarrier`](crate::db::DbErrorClass::WriteBarrier) if the database has lost changes of
    /// the aggregate, and they are not repaired yet. After an I/O error the commit may have succeeded.
    pub async fn commit(mut self) -> Result<(), AppendError> {
        insert(&mut self.inner, &self.events).await?;
        crash_point!("outbox.after_append");
        self.inner.commit().await?;
        if !self.events.is_empty() {
            self.wakeup.notify();
        }
        if self.has_timeout {
            self.timeout_scheduled.notify();
        }
        Ok(())
    }

    /// Stores the events and rolls back, for a readiness probe.
    pub async fn dry_run(mut self) -> Result<(), AppendError> {
        insert(&mut self.inner, &self.events).await?;
        Ok(self.inner.rollback().await?)
    }
}

impl Deref for Transaction {
    type Target = PgConnection;

    fn deref(&self) -> &PgConnection {
        &self.inner
    }
}

impl DerefMut for Transaction {
    fn deref_mut(&mut self) -> &mut PgConnection {
        &mut self.inner
    }
}

/// [`Transaction::append`] for a caller that owns a sqlx transaction, with the same guarantees. The
/// relay finds the event at its next poll, or after [`Outbox::wakeup`].
///
/// After a restart or a restore of the database, it waits up to ten seconds for a
/// [`Runtime`](crate::Runtime) in any process to reconcile the outbox. Then it fails as
/// [`Outbox::begin`] does.
///
/// Event and change must commit together, so a plain connection does not compile:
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
) -> Result<Uuid, AppendError> {
    let event = NewEvent::new(key, sequence, event, context)?;
    sqlx::query("SELECT outbox_write_barrier()")
        .execute(&mut **tx)
        .await?;
    insert(tx, std::slice::from_ref(&event)).await?;
    Ok(event.id)
}

/// [`Transaction::append_next`] for a caller that owns a sqlx transaction: see [`append`].
pub async fn append_next<E: DomainEvent + Serialize>(
    tx: &mut PgTransaction<'_>,
    key: impl ToString,
    event: &E,
    context: &EventContext,
) -> Result<Uuid, AppendError> {
    let key = key.to_string();
    // The barrier first, because a restore rolls the sequences back too.
    sqlx::query("SELECT outbox_write_barrier()")
        .execute(&mut **tx)
        .await?;
    let sequence = next_sequence(tx, &key, event, context).await?;
    let event = NewEvent::new(key, sequence, event, context)?;
    insert(tx, std::slice::from_ref(&event)).await?;
    Ok(event.id)
}

/// Assigns the aggregate's next sequence, and locks the aggregate until the commit.
async fn next_sequence<E: DomainEvent + Serialize>(
    tx: &mut PgConnection,
    key: &str,
    event: &E,
    context: &EventContext,
) -> Result<i64, AppendError> {
    // An invalid event must not use up a sequence.
    NewEvent::new(key, 1, event, context)?;
    Ok(sqlx::query_scalar("SELECT outbox_next_sequence($1, $2)")
        .bind(E::AGGREGATE)
        .bind(key)
        .fetch_one(tx)
        .await?)
}

/// Why an event was not appended. Roll the transaction back.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
#[allow(missing_docs, reason = "the messages describe the variants")]
pub enum AppendError {
    #[error("aggregate type and key must be 1 to 255 bytes without control characters")]
    InvalidAggregate,
    #[error(transparent)]
    InvalidAttribute(#[from] WireError),
    #[error("the event cannot be serialised")]
    Serialize(#[from] serde_json::Error),
    #[error("a batch handler must call Transaction::with_context before it appends")]
    NoContext,
    #[error("the handler appended two events of one type and sequence")]
    DuplicateEvent,
    #[error("a nested transaction did not begin, which has ended the outer one")]
    TransactionEnded,
    #[error("the transaction failed")]
    Database(#[from] sqlx::Error),
}

#[derive(Debug)]
pub(crate) struct NewEvent {
    pub id: Uuid,
    pub id_seed: Option<Uuid>,
    aggregate: AggregateId,
    sequence: i64,
    event_type: &'static str,
    version: u32,
    payload: String,
    headers: String,
}

impl NewEvent {
    fn new<E: DomainEvent + Serialize>(
        key: impl ToString,
        sequence: i64,
        event: &E,
        context: &EventContext,
    ) -> Result<Self, AppendError> {
        const {
            assert!(
                is_event_type(E::TYPE),
                "DomainEvent::TYPE must be visible ASCII without * and >"
            )
        };
        let aggregate = AggregateId::new(E::AGGREGATE, key);
        if !aggregate.is_valid() {
            return Err(AppendError::InvalidAggregate);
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
            payload: serde_json::to_string(event)?,
            headers: serde_json::to_string(context)?,
        })
    }
}

/// If a nested `begin` is cancelled, sqlx 0.9 rolls back twice, which ends the outer transaction.
/// Each later statement would then commit alone, and `commit` would report success.
pub(crate) fn ensure_open(tx: &PgConnection) -> Result<(), AppendError> {
    if tx.is_in_transaction() {
        Ok(())
    } else {
        Err(AppendError::TransactionEnded)
    }
}

async fn insert(tx: &mut PgConnection, events: &[NewEvent]) -> Result<(), AppendError> {
    ensure_open(tx)?;
    if events.is_empty() {
        // Fails if the caller has ignored a failed statement. COMMIT alone would roll back and
        // report success.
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
        derived::accept_repeated(tx, events, existing).await?;
    }
    events
        .iter()
        .for_each(|event| metric::count(metric::APPENDED, event.event_type));
    Ok(())
}

/// One statement for both tables, so that no event exists without its delivery. If an event's
/// id or sequence is taken, the statement skips the event, and `accept_repeated` finds out why.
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

const FIND_EVENT: &str = "SELECT payload FROM outbox_event_at($1, $2, $3) WHERE event_type = $4";
