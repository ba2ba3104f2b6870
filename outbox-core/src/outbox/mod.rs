//! The producer's side, where the way of an event begins: a transaction that commits a change
//! together with its events.
//!
//! Suppose that your service marks order 42 as paid, and then publishes `OrderPaid` itself. A crash
//! between the two steps would lose the event. So you append the event instead, which inserts the
//! event into `outbox_events` in the same transaction as the change. Either both commit or neither
//! does, and the relay publishes the event afterwards.

pub(crate) mod admission;
pub(crate) mod barrier;
pub(crate) mod derived;
mod error;
pub(crate) mod group_commit;
pub(crate) mod json;
mod lock_retries;
mod lock_waits;
mod progress;
pub(crate) mod states;

use std::collections::HashSet;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::types::Json;
use sqlx::{AssertSqlSafe, Connection, Executor, PgConnection, PgPool, PgTransaction};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;
use uuid::Uuid;

pub use self::error::Error;
use crate::crash_point;
use crate::db::begin::begin_with;
use crate::db::{WriteRefusal, column, lower_timeouts_sql, on_live_connection, with_db_timeout};
use crate::event::{AggregateId, DomainEvent, EventContext};
use crate::nats::wire::{check_extensions, is_event_type};
use crate::outbox::admission::Admission;
use crate::outbox::barrier::Writer;
use crate::outbox::lock_waits::{LockWait, LockWaits};
use crate::outbox::progress::Progress;
use crate::telemetry::health::Health;
use crate::telemetry::metric;
use crate::telemetry::trace::TraceLink;
use crate::util::bulkhead::Bulkhead;
use crate::util::wakeup::Wakeup;

/// A handle to the outbox in one database, from which you begin transactions that append events.
/// Create one handle in each process, and clone it wherever you need it.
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
///     // The lock makes a repeated request wait for the first. It also lets the order's events
///     // commit in the order of their versions.
///     let is_paid: bool = sqlx::query_scalar("SELECT paid FROM orders WHERE id = $1 FOR UPDATE")
///         .bind(order_id)
///         .fetch_one(&mut *tx)
///         .await?;
///     if is_paid {
///         return Ok(());
///     }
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
    /// Limits how many connections of `db` the consumers may use for transactions of a single
    /// event. All subscriptions share this limit, because they also share the pool.
    pub(crate) single_event_connections: Bulkhead,
    /// One permit for each transaction that this handle and its clones may have open.
    transactions: Arc<Semaphore>,
    /// One permit for each transaction of the application that may wait at the write barrier.
    waiters: Arc<Semaphore>,
    /// The `SET LOCAL` statements that are sent at the start of each transaction.
    settings: Arc<str>,
    /// Set in a handle for requests.
    lock_waits: Option<Arc<LockWaits>>,
    /// A `GroupCommit` gives each run of its function a handle with a new one.
    progress: Progress,
    /// Wakes the relay after each commit that has appended an event.
    pub(crate) wakeup: Wakeup,
    /// Wakes the dispatcher of timeouts after each commit that has scheduled a timeout.
    pub(crate) wake_dispatcher: Wakeup,
    /// Makes the reconciler read the database's epoch and incidents at once.
    pub(crate) wake_reconciler: Wakeup,
    pub(crate) admission: Admission,
    pub(crate) health: Health,
    pub(crate) trace_link: TraceLink,
}

impl Outbox {
    /// Returns a handle that uses your application's own pool. The database must have the outbox's
    /// tables, which [`migrate`](crate::migrate) creates.
    pub fn new(db: PgPool) -> Self {
        // The application uses the pool too, so at most ten connections count for the handlers.
        let connections = db.options().get_max_connections().min(10);
        Self {
            single_event_connections: single_event_connections(connections),
            transactions: Arc::new(Semaphore::new(Semaphore::MAX_PERMITS)),
            waiters: Arc::new(Semaphore::new(barrier::MAX_WAITERS)),
            settings: Arc::default(),
            lock_waits: None,
            progress: Progress::default(),
            db,
            wakeup: Wakeup::default(),
            wake_dispatcher: Wakeup::default(),
            wake_reconciler: Wakeup::default(),
            admission: Admission::default(),
            health: Health::default(),
            trace_link: TraceLink::default(),
        }
    }

    /// Returns a handle to the same outbox that uses another pool.
    pub(crate) fn with_pool(&self, db: PgPool) -> Self {
        Self { db, ..self.clone() }
    }

    /// Returns a handle to the same outbox with a limit of its own: the new handle and its clones
    /// together have at most `connections` transactions open.
    ///
    /// Use this to divide one pool between requests and consumers. Requests that wait for a lock
    /// then cannot take the connections that the consumers need, and consumers cannot take those of
    /// the requests.
    ///
    /// Without a limit, handlers with a backlog take all connections of the pool but one, and at most
    /// nine. They take all of a pool of one or two, and slow handlers that share transactions can fill
    /// a larger pool too.
    #[must_use]
    pub fn with_connection_limit(&self, connections: u32) -> Self {
        Self {
            single_event_connections: single_event_connections(connections),
            transactions: Arc::new(Semaphore::new(connections as usize)),
            lock_waits: None,
            ..self.clone()
        }
    }

    /// Returns a handle for your requests, with which a lock delays only the requests that need it.
    /// The handle has a [connection limit](Self::with_connection_limit), and `lock_timeout` is the
    /// value that your connections have for PostgreSQL's setting of that name.
    ///
    /// A transaction waits that long for a lock only while half of the connections are free, and
    /// no other lock has just timed out. Otherwise it waits for 500 ms, and for less while many locks time
    /// out. A request in a [`GroupCommit`](crate::GroupCommit) waits without a connection.
    #[must_use]
    pub fn for_requests(&self, connections: u32, lock_timeout: Duration) -> Self {
        Self {
            lock_waits: Some(Arc::new(LockWaits::new(connections as usize, lock_timeout))),
            ..self.with_connection_limit(connections)
        }
    }

    /// Gives each transaction these PostgreSQL settings, such as `("lock_timeout", "10s")`.
    ///
    /// The settings are sent together with `BEGIN`, so they cost no extra round trip. They end with
    /// the transaction, so they also work through a connection pooler.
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

    /// Returns the pool that this handle uses.
    pub fn pool(&self) -> &PgPool {
        &self.db
    }

    /// Returns the signal that wakes the relay. You need the signal only if you use the free
    /// function [`append`]: notify the signal after your commit, so that the event does not wait
    /// for the relay's next poll.
    pub fn wakeup(&self) -> Wakeup {
        self.wakeup.clone()
    }

    /// Begins a transaction. Each event that you append to the transaction carries `context`.
    ///
    /// # Errors
    /// After a restart or a restore of the database, the [`Runtime`](crate::Runtime) must first
    /// *reconcile* the outbox, which means comparing the outbox with the events that were
    /// published. This method waits up to three seconds for that. If the wait is not enough, the
    /// method fails with [`Error::Refused`], and you should retry later. It fails at once if eight
    /// calls are waiting already. [`WriteRefusal`] lists the other reasons for that error.
    pub async fn begin(&self, context: &EventContext) -> Result<Transaction, Error> {
        let mut tx = self.begin_as(Writer::Application).await?;
        tx.with_context(context);
        Ok(tx)
    }

    /// Does the same as [`begin`](Self::begin), for a transaction that only creates aggregates whose
    /// keys you have just generated, such as an order with a new UUID.
    ///
    /// A restore cannot have lost anything of such an aggregate, so this transaction does not wait
    /// for the reconciliation, and your service keeps taking orders right after a failover. If your
    /// client chooses the key, use `begin`, because the client may be repeating a request whose
    /// change the database has lost. With [`LossScope::AllWrites`](crate::LossScope::AllWrites),
    /// this transaction waits like any other.
    ///
    /// The commit fails with [`Error::NotNew`] if you append to an aggregate without also
    /// appending its event 1.
    pub async fn begin_new(&self, context: &EventContext) -> Result<Transaction, Error> {
        let mut tx = self.begin_as(Writer::NewAggregates).await?;
        tx.with_context(context);
        Ok(tx)
    }

    pub(crate) async fn begin_as(&self, writer: Writer) -> Result<Transaction, Error> {
        self.admission.ensure_writable().await?;
        // A transaction holds no permit between its tries. Otherwise eight cancellations that wait
        // at the barrier would keep new orders from the database.
        let begin = || self.try_begin(writer);
        barrier::wait_until_open(writer, &self.waiters, &self.wake_reconciler, begin).await
    }

    async fn try_begin(&self, writer: Writer) -> Result<Transaction, Error> {
        let permit = timeout(
            self.db.options().get_acquire_timeout(),
            Arc::clone(&self.transactions).acquire_owned(),
        );
        let Ok(Ok(permit)) = permit.await else {
            return Err(WriteRefusal::Busy.into());
        };
        let free = self.transactions.available_permits();
        let waits = self.lock_waits.as_ref();
        let shorter_timeout = waits.and_then(|waits| waits.shorter_timeout(free));
        let lock_timeout = shorter_timeout.map(|limit| ("lock_timeout", limit));
        let lock_timeout = lower_timeouts_sql(lock_timeout.as_slice());
        let sql = || format!("{}{lock_timeout}{}", self.settings, writer.begin_sql());
        let begin = || with_db_timeout(begin_with(&self.db, sql()));
        let inner = on_live_connection(&self.db, begin).await?;
        self.progress.note_begin();
        Ok(Transaction {
            inner,
            writer,
            lock_wait: waits.map(|waits| waits.watch(shorter_timeout)),
            _permit: permit,
            progress: self.progress.clone(),
            context: None,
            events: Vec::new(),
            has_scheduled: false,
            statement_limit: Duration::MAX,
            limit_checked_at: Instant::now(),
            wakeup: self.wakeup.clone(),
            wake_dispatcher: self.wake_dispatcher.clone(),
        })
    }
}

/// Returns the limit on transactions of a single event, for this number of connections.
///
/// One connection stays free for lookups and shared commits, and retries may use only half of the
/// connections, so that first attempts always find room. Ten connections thus allow nine such
/// transactions, of which five may be retries.
///
/// With only two connections, none stays free. Otherwise each retry that waits for a lock would hold
/// the only connection on which a first attempt can commit alone.
fn single_event_connections(connections: u32) -> Bulkhead {
    let connections = connections.max(1) as usize;
    let retries = connections / 2;
    Bulkhead::new((connections - 1).max(retries + 1), retries)
}

/// A database transaction to which you can append events. The transaction dereferences to its
/// connection, so you can run your own queries on `&mut *tx`. If you drop the transaction without a
/// commit, your changes and the events are rolled back together.
///
/// # Settings, roles and isolation levels
///
/// `SET LOCAL` and `set_config(name, value, true)` work as in plain PostgreSQL. Use nothing that
/// outlives the transaction, because the next event or request gets the same connection. That rules
/// out `SET` without `LOCAL`, `set_config` with `false`, `pg_advisory_lock`, and a temporary table
/// without `ON COMMIT DROP`. Any temporary table also needs the privilege `TEMPORARY`, which
/// `deploy/kubernetes/grants.sql` revokes in production. So first add
/// `GRANT TEMPORARY ON DATABASE :"database" TO :"run";` to that file.
///
/// The library runs a check before your statements, and inserts your events at the commit. So three
/// habits need care:
///
/// - After `SET LOCAL ROLE restricted`, the commit fails with "permission denied". Run
///   `SET LOCAL ROLE NONE` before you append an event or schedule a timeout. If your pool's
///   `after_connect` sets a role, name that role in place of `NONE`.
/// - `SET LOCAL search_path = tenant_a` hides the library's tables, so the commit fails. Put the
///   library's schema after the tenant's, as in `SET LOCAL search_path = tenant_a, public`.
/// - `SET TRANSACTION ISOLATION LEVEL` fails with "must be called before any query". In a request,
///   begin with `pool.begin()`, set the level, and append with the free function `append_next`. A
///   handler cannot choose its level.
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
/// /// A function of the application that knows nothing of the outbox. Returns false if the order
/// /// was paid already, and fails if there is no such order.
/// async fn mark_paid(tx: &mut sqlx::PgTransaction<'_>, id: i64) -> sqlx::Result<bool> {
///     let paid = sqlx::query_scalar("SELECT paid FROM orders WHERE id = $1 FOR UPDATE");
///     let was_paid: bool = paid.bind(id).fetch_one(&mut **tx).await?;
///     sqlx::query("UPDATE orders SET paid = true WHERE id = $1").bind(id).execute(&mut **tx).await?;
///     Ok(!was_paid)
/// }
///
/// async fn pay(mut tx: Transaction, order_id: i64) -> anyhow::Result<()> {
///     if mark_paid(tx.as_sqlx(), order_id).await? {
///         tx.append_next(order_id, &OrderPaid { order_id }).await?;
///     }
///     tx.commit().await?;
///     Ok(())
/// }
/// ```
pub struct Transaction {
    inner: PgTransaction<'static>,
    writer: Writer,
    /// Dropped before the permit, so that the next transaction learns of a lock timeout.
    lock_wait: Option<LockWait>,
    _permit: OwnedSemaphorePermit,
    progress: Progress,
    pub(crate) context: Option<EventContext>,
    /// The appended events. They stay in memory until the commit, so that one statement can insert
    /// them all.
    pub(crate) events: Vec<NewEvent>,
    pub(crate) has_scheduled: bool,
    /// The lowest limit that `limit_statements` has set.
    statement_limit: Duration,
    /// No statement has met `statement_limit` before this time.
    limit_checked_at: Instant,
    wakeup: Wakeup,
    wake_dispatcher: Wakeup,
}

impl Transaction {
    /// Appends `event` to the aggregate with this key, and returns the event's id.
    ///
    /// `sequence` starts at 1, and rises by one with each event of the aggregate. Usually you pass
    /// the version column of a row that this transaction has locked: if the change takes order 42
    /// from version 1 to 2, the event has sequence 2. Never delete that row, because a new row for
    /// the same key would start at 1 again.
    ///
    /// Raise that version only together with an event. This method does not notice a skipped
    /// number, but consumers wait for it for ever: if order 42 reaches version 3 without an event,
    /// event 4 never takes effect. So give your table a trigger with the SQL function
    /// `outbox_require_events`, as the library's `schema.sql` shows. If other code raises the version
    /// too, use [`append_next`](Self::append_next) from the aggregate's first event on.
    ///
    /// The event stays in memory until the commit, so a rollback to a savepoint does not remove the
    /// event.
    ///
    /// Fails with [`Error::TooLarge`] if the event has more than 8 MiB as JSON.
    pub fn append<E: DomainEvent + Serialize>(
        &mut self,
        key: impl ToString,
        sequence: i64,
        event: &E,
    ) -> Result<Uuid, Error> {
        let context = self.context.as_ref().ok_or(Error::NoContext)?;
        let event = NewEvent::new(key, sequence, event, context)?;
        let id = event.id;
        self.events.push(event);
        Ok(id)
    }

    /// Does the same as [`append`](Self::append), but the library assigns the sequence, and locks
    /// the aggregate until the commit.
    ///
    /// Use this method if your table has no version column, if a version can rise without an event,
    /// or if the rows had versions before they had events. For any one aggregate, keep to one of the two
    /// methods. If its first event has wrongly got a version such as 8, you can still change to this
    /// method, which then goes on with 9.
    ///
    /// If you use a savepoint, append only after it has ended. A `ROLLBACK TO` takes back the
    /// aggregate's counter but not the event, so every later append to that aggregate would fail.
    pub async fn append_next<E: DomainEvent + Serialize>(
        &mut self,
        key: impl ToString,
        event: &E,
    ) -> Result<Uuid, Error> {
        let key = key.to_string();
        let context = self.context.as_ref().ok_or(Error::NoContext)?;
        let sequence = next_sequence(&mut self.inner, &key, event, context).await?;
        self.append(key, sequence, event)
    }

    /// Returns the event that the outbox holds under this key and sequence, if the event is an `E`.
    /// The method finds neither the events of this transaction nor the events that retention has
    /// deleted.
    ///
    /// After the restore of a backup, your handler may get an event that it has handled before. The
    /// handler must then append the same events as the first time, because consumers have seen
    /// those events. If the result depends on another system, whose answer may have changed since,
    /// use this method to learn what the handler decided the first time.
    ///
    /// # Errors
    /// [`Error::Database`] if the database cannot be read, or if the stored payload is not an `E`.
    pub async fn find_event<E: DomainEvent + DeserializeOwned + Send + Unpin + 'static>(
        &mut self,
        key: impl ToString,
        sequence: i64,
    ) -> Result<Option<E>, Error> {
        let found: Option<Json<E>> = sqlx::query_scalar(FIND_EVENT)
            .bind(E::AGGREGATE)
            .bind(key.to_string())
            .bind(sequence)
            .bind(E::TYPE)
            .fetch_optional(&mut *self.inner)
            .await?;
        Ok(found.map(|Json(event)| event))
    }

    /// Returns true if a restore or a failover has undone changes in this database, and they are not
    /// all made again yet. Ask before a step that would keep a handler from repeating its lost work.
    pub async fn has_lost_changes(&mut self) -> Result<bool, Error> {
        let has_open_loss = sqlx::query_scalar(HAS_OPEN_LOSS);
        Ok(has_open_loss.fetch_one(&mut *self.inner).await?)
    }

    /// Returns the underlying sqlx transaction, for your functions that take
    /// `&mut sqlx::Transaction`.
    pub fn as_sqlx(&mut self) -> &mut PgTransaction<'static> {
        &mut self.inner
    }

    /// Sets the context of the events that you append from now on. You need this when one
    /// transaction serves several requests or consumed events, so that each new event names its own
    /// cause.
    pub fn with_context(&mut self, context: &EventContext) -> &mut Self {
        self.context = Some(context.clone());
        self
    }

    /// Makes PostgreSQL cancel each further statement that takes longer than `limit`. An aggregate
    /// batch asks for this with each of its events, and pays only one round trip.
    pub(crate) async fn limit_statements(&mut self, limit: Duration) -> sqlx::Result<()> {
        if limit < self.statement_limit {
            let sql = AssertSqlSafe(lower_timeouts_sql(&[("statement_timeout", limit)]));
            self.inner.execute(sql).await?;
            self.statement_limit = limit;
            self.limit_checked_at = Instant::now();
        }
        Ok(())
    }

    /// Fails if so much time has passed since the last check that a statement may have met the limit
    /// of `limit_statements`. The shared transaction then rolls back, and each event runs again alone.
    ///
    /// A handler's result does not tell us that, and neither does a timer around the handler:
    ///
    /// 1. A handler runs an optional step of 1.3 s in a savepoint, and PostgreSQL cancels that step
    ///    after one second.
    /// 2. The handler logs the error and returns `Ok`, just before the timer fires.
    /// 3. The event commits without the step, which would have succeeded in a transaction of its own.
    pub(crate) fn ensure_limit_was_not_met(&mut self) -> Result<(), &'static str> {
        if self.limit_checked_at.elapsed() >= self.statement_limit {
            return Err("the handler is too slow for a shared transaction");
        }
        self.limit_checked_at = Instant::now();
        Ok(())
    }

    /// Inserts the appended events, commits the transaction, and wakes the relay.
    ///
    /// # Errors
    /// [`Error::Database`], for example if the aggregate already has an event with one of the
    /// sequences. [`Error::Refused`] if the database has lost changes of the aggregate that are not
    /// repaired yet.
    ///
    /// After an I/O error you cannot know the outcome, because the database may have committed
    /// before the connection broke.
    pub async fn commit(mut self) -> Result<(), Error> {
        if matches!(self.writer, Writer::NewAggregates) {
            ensure_aggregates_are_new(&self.events)?;
        }
        insert(&mut self.inner, &self.events).await?;
        crash_point!("outbox.after_append");
        if let Some(lock_wait) = &mut self.lock_wait {
            lock_wait.succeed();
        }
        self.progress.track(self.inner.commit()).await?;
        crash_point!("outbox.after_commit");
        if !self.events.is_empty() {
            self.wakeup.notify();
        }
        if self.has_scheduled {
            self.wake_dispatcher.notify();
        }
        Ok(())
    }

    /// Inserts the appended events, and then rolls the transaction back. A readiness probe can use
    /// this to check that appending works, without publishing anything.
    ///
    /// # Errors
    /// The same as for [`commit`](Self::commit), including the violation of a deferred constraint.
    pub async fn dry_run(mut self) -> Result<(), Error> {
        if matches!(self.writer, Writer::NewAggregates) {
            ensure_aggregates_are_new(&self.events)?;
        }
        insert_uncounted(&mut self.inner, &self.events).await?;
        // PostgreSQL checks a deferred constraint at the commit, which never comes here.
        sqlx::query("SET CONSTRAINTS ALL IMMEDIATE")
            .execute(&mut *self.inner)
            .await?;
        Ok(self.inner.rollback().await?)
    }
}

/// Leaves the appended events out, because `#[instrument]` would write their payloads into the log.
impl fmt::Debug for Transaction {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Transaction").finish_non_exhaustive()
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

/// Does the same as [`Transaction::append`], in a sqlx transaction that you have begun yourself.
/// Your commit does not wake the relay, so the relay finds the event at its next poll, unless you
/// notify [`Outbox::wakeup`].
///
/// Only an [`Outbox`] knows whether your service's other instances use another database, so this
/// function never fails with [`WriteRefusal::SecondDatabase`]. On a second database your change
/// commits, and its event waits there unpublished until those other instances have stopped.
///
/// When the database is new, has restarted or was restored, this function waits up to ten seconds
/// for a [`Runtime`](crate::Runtime) in any process to reconcile the outbox. If the wait is not
/// enough, the function fails with [`WriteRefusal::NotReconciled`], and you should retry the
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

/// Does the same as [`Transaction::append_next`], in a sqlx transaction that you have begun
/// yourself. What [`append`] says about the relay and about restarts holds here too.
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
async fn next_sequence<E: DomainEvent + Serialize>(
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

fn ensure_aggregates_are_new(events: &[NewEvent]) -> Result<(), Error> {
    let first_events = events.iter().filter(|event| event.sequence == 1);
    let new: HashSet<&AggregateId> = first_events.map(|event| &event.aggregate).collect();
    if events.iter().all(|event| new.contains(&event.aggregate)) {
        Ok(())
    } else {
        Err(Error::NotNew)
    }
}

/// Fails if the transaction has ended without the caller's knowledge.
///
/// If a nested `begin` is cancelled, sqlx 0.9 rolls back twice, which ends the outer transaction.
/// Without this check, each later statement would commit on its own, and `commit` would report
/// success although the earlier changes are gone.
pub(crate) fn ensure_open(tx: &PgConnection) -> Result<(), Error> {
    if tx.is_in_transaction() {
        Ok(())
    } else {
        Err(Error::TransactionEnded)
    }
}

async fn insert(tx: &mut PgConnection, events: &[NewEvent]) -> Result<(), Error> {
    insert_uncounted(tx, events).await?;
    for event in events {
        metric::count(metric::APPENDED, event.event_type);
    }
    Ok(())
}

/// A dry run calls this function directly. Otherwise the event of a probe would look like real work
/// to a dashboard or an alert.
async fn insert_uncounted(tx: &mut PgConnection, events: &[NewEvent]) -> Result<(), Error> {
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
        derived::accept_repeated(tx, events, existing).await?;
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

const FIND_EVENT: &str = "SELECT payload FROM outbox_event_at($1, $2, $3) WHERE event_type = $4";

const HAS_OPEN_LOSS: &str = "
    SELECT EXISTS (
        SELECT FROM data_loss_incidents
        WHERE kind IN ('outbox_rolled_back', 'inbox_rolled_back') AND resolved_at IS NULL
    )";
