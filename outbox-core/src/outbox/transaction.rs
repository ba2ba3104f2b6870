//! The transaction that commits a change together with its events.

use std::collections::HashSet;
use std::fmt;
use std::ops::{Deref, DerefMut};
use std::time::{Duration, Instant};

use serde::Serialize;
use serde::de::DeserializeOwned;
use sqlx::types::Json;
use sqlx::{AssertSqlSafe, Executor, PgConnection, PgTransaction};
use tokio::sync::OwnedSemaphorePermit;
use uuid::Uuid;

use super::Error;
use super::barrier::Writer;
use super::insert::{NewEvent, insert, insert_uncounted, next_sequence};
use super::progress::RunProgress;
use crate::crash_point;
use crate::db::lower_timeouts_sql;
use crate::event::{AggregateId, DomainEvent, EventContext};
use crate::util::wakeup::Wakeup;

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
    pub(super) inner: PgTransaction<'static>,
    pub(super) writer: Writer,
    pub(super) _permit: OwnedSemaphorePermit,
    pub(super) progress: RunProgress,
    pub(crate) context: Option<EventContext>,
    /// The appended events. They stay in memory until the commit, so that one statement can insert
    /// them all.
    pub(crate) events: Vec<NewEvent>,
    pub(crate) has_scheduled: bool,
    /// The lowest limit that `limit_statements` has set.
    pub(super) statement_limit: Duration,
    /// No statement has met `statement_limit` before this time.
    pub(super) limit_checked_at: Instant,
    pub(super) wakeup: Wakeup,
    pub(super) wake_dispatcher: Wakeup,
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

fn ensure_aggregates_are_new(events: &[NewEvent]) -> Result<(), Error> {
    let first_events = events.iter().filter(|event| event.sequence == 1);
    let new: HashSet<&AggregateId> = first_events.map(|event| &event.aggregate).collect();
    events
        .iter()
        .all(|event| new.contains(&event.aggregate))
        .ok_or(Error::NotNew)
}

const FIND_EVENT: &str = "SELECT payload FROM outbox_event_at($1, $2, $3) WHERE event_type = $4";

const HAS_OPEN_LOSS: &str = "
    SELECT EXISTS (
        SELECT FROM data_loss_incidents
        WHERE kind IN ('outbox_rolled_back', 'inbox_rolled_back') AND resolved_at IS NULL
    )";
