//! The producer's side, where events originate. An `Outbox` begins a `Transaction`, which commits a
//! change together with its events.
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
mod insert;
pub(crate) mod json;
mod progress;
pub(crate) mod states;
mod transaction;

use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::pool::PoolConnection;
use sqlx::{AssertSqlSafe, PgPool, PgTransaction, Postgres, SqlSafeStr};
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::timeout;

use self::admission::Admission;
use self::barrier::Writer;
pub use self::error::Error;
use self::group_commit::SecondTries;
pub(crate) use self::insert::ensure_open;
pub use self::insert::{append, append_next};
use self::progress::RunProgress;
pub use self::transaction::Transaction;
use crate::db::{WriteRefusal, acquire, on_live_connection, with_db_timeout};
use crate::event::EventContext;
use crate::telemetry::health::Health;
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
    second_tries: Option<Arc<SecondTries>>,
    /// A `GroupCommit` gives each run of its function a handle with a new one.
    progress: RunProgress,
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
            second_tries: None,
            progress: RunProgress::default(),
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
            second_tries: None,
            ..self.clone()
        }
    }

    /// Returns a handle for your requests, which has a [connection limit](Self::with_connection_limit).
    /// `lock_timeout` is the value that your connections have for PostgreSQL's setting of that name.
    ///
    /// The requests of a [`GroupCommit`](crate::GroupCommit) on this handle may use only half of the
    /// connections to wait for a lock, so the other half stays free for requests that need no lock.
    #[must_use]
    pub fn for_requests(&self, connections: u32, lock_timeout: Duration) -> Self {
        Self {
            second_tries: Some(Arc::new(SecondTries::new(connections, lock_timeout))),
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
        let begin = |connection| {
            let sql = AssertSqlSafe(format!("{}{}", self.settings, writer.begin_sql()));
            PgTransaction::begin(connection, Some(sql.into_sql_str()))
        };
        let (inner, permit) = self.pass_barrier(writer, begin).await?;
        self.progress.note_begin();
        Ok(Transaction {
            inner,
            writer,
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

    /// Gives `write` one of this handle's connections, and returns its result with the permit for that
    /// connection. `write` must call `outbox_check_write`, and must be safe to repeat, because it runs again
    /// while the barrier is closed, and after it has met a closed connection.
    pub(crate) async fn pass_barrier<T, F: Future<Output = sqlx::Result<T>>>(
        &self,
        writer: Writer,
        write: impl Fn(PoolConnection<Postgres>) -> F,
    ) -> Result<(T, OwnedSemaphorePermit), Error> {
        self.admission.ensure_writable().await?;
        // A writer holds no permit between its tries. Otherwise eight cancellations that wait at the
        // barrier would keep new orders from the database.
        let try_once = || async {
            let permit = timeout(
                self.db.options().get_acquire_timeout(),
                Arc::clone(&self.transactions).acquire_owned(),
            );
            let Ok(Ok(permit)) = permit.await else {
                return Err(WriteRefusal::Busy.into());
            };
            let write = || with_db_timeout(async { write(acquire(&self.db).await?).await });
            Ok((on_live_connection(&self.db, write).await?, permit))
        };
        barrier::wait_until_open(writer, &self.waiters, &self.wake_reconciler, try_once).await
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
