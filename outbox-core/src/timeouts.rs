//! Timeouts: messages that a service schedules for itself, such as "release this reservation in 15
//! minutes".
//!
//! You schedule a timeout in the transaction of a business change, so the timeout and the change
//! commit together. Register the timeout's handler with
//! [`Runtime::with_timeouts`](crate::Runtime::with_timeouts). The timeout takes effect once, about a second
//! after it is due. A timeout has no place in the order of events: it waits for no event, and no
//! event waits for the timeout.
//!
//! A timeout with a short delay can take up to ten seconds if the process that scheduled it dies,
//! or has no handler for it. That is because other processes are not woken by the commit, and find
//! the timeout only at their next poll.
//!
//! After a restart or a restore of the database, timeouts wait while the library repairs what was
//! lost, because a lost change may have cancelled one of them. After that, a timeout still waits for
//! as long as its own aggregate lacks a change. So give a timeout the `AGGREGATE` and the key of the
//! events that can cancel it. `docs/rare/restore-effects.md` lists the cases in which a cancelled
//! timeout runs all the same.
//!
//! A timeout never passes through the broker. It waits in the table `inbox_timeouts`, and when it
//! is due, it becomes a parked event of the subscription `timeouts`. So a handler that fails gets
//! the same retries and dead letters as the handler of any other event.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use outbox_core::timeouts::{self, Cancellation};
//! use outbox_core::{DomainEvent, Transaction};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct ReservationExpired;
//!
//! impl DomainEvent for ReservationExpired {
//!     const AGGREGATE: &'static str = "reservation";
//!     const TYPE: &'static str = "ReservationExpired";
//! }
//!
//! /// Call this only when you insert the reservation, because a second call starts the 15 minutes again.
//! async fn reserve(tx: &mut Transaction, id: &str) -> anyhow::Result<()> {
//!     timeouts::schedule(tx, id, Duration::from_secs(15 * 60), &ReservationExpired).await?;
//!     Ok(())
//! }
//!
//! /// The caller commits `tx` only if this succeeds.
//! async fn confirm(tx: &mut Transaction, id: &str) -> anyhow::Result<()> {
//!     // A repeated request finds no timeout to cancel, although the reservation has not expired.
//!     let status = sqlx::query_scalar("SELECT confirmed FROM reservations WHERE id = $1 FOR UPDATE");
//!     let is_confirmed: bool = status.bind(id).fetch_one(&mut **tx).await?;
//!     if is_confirmed {
//!         return Ok(());
//!     }
//!     let update = sqlx::query("UPDATE reservations SET confirmed = true WHERE id = $1");
//!     update.bind(id).execute(&mut **tx).await?;
//!     match timeouts::cancel::<ReservationExpired>(tx, id).await? {
//!         Cancellation::Cancelled => Ok(()),
//!         Cancellation::NothingToCancel => anyhow::bail!("the reservation has expired"),
//!     }
//! }
//! ```

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sqlx::PgPool;
use sqlx::types::Json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::{ConfigError, ConsumerConfig, ensure};
use crate::consumer::handlers::{CallResult, ErasedHandler, HandlerFuture};
use crate::consumer::subscription::TIMEOUTS;
use crate::consumer::{Consumer, Handlers, Subscription};
use crate::db::database_epoch::EpochSource;
use crate::db::{begin_indexed, interval, with_db_timeout};
use crate::event::{AggregateId, CAUSED_BY_MESSAGE, DomainEvent, Envelope};
use crate::handler::HandlerError;
use crate::nats::wire::UNORDERED_PREFIX;
use crate::outbox::admission::Decision;
use crate::outbox::{Error, Outbox, Transaction, derived, json};
use crate::recovery::lost_change;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while no timeout is due within this time. When this process commits a new
/// timeout, the dispatcher is woken early.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const BATCH_SIZE: i64 = 1_000;
const WAITING: &str =
    "timeouts wait for the repair that follows a restart or a restore of the database";
const LACKS_A_CHANGE: &str = "the timeout waits, because a change that its aggregate has lost may \
                              have cancelled it: see outboxctl incidents list";

/// Schedules `message` to be handled `delay` from now, by the database's clock.
///
/// `key` says what the timeout is about, such as the id of a reservation. The handler finds the key
/// in `envelope.aggregate.key`.
///
/// The new timeout replaces a timeout of the same type and key that could still be
/// [cancelled](cancel). For example, if you schedule `ReservationExpired` for reservation 42 twice,
/// only the second timeout takes effect.
///
/// Fails if `tx` has no event context, if `key` is not a valid aggregate id, if `message` cannot be
/// turned into a message of up to 8 MiB, or if the database fails.
pub async fn schedule<E: DomainEvent + Serialize>(
    tx: &mut Transaction,
    key: impl ToString,
    delay: Duration,
    message: &E,
) -> Result<(), Error> {
    let context = tx.context.clone().ok_or(Error::NoContext)?;
    let aggregate = Some(AggregateId::new(E::AGGREGATE, key))
        .filter(AggregateId::is_valid)
        .ok_or(Error::InvalidAggregate)?;
    let envelope = Envelope {
        id: context.id_seed.map_or_else(Uuid::now_v7, |seed| {
            derived::event_id(seed, E::TYPE, &aggregate, 0)
        }),
        source: TIMEOUTS.to_owned(),
        event_type: E::TYPE.to_owned(),
        version: E::VERSION,
        aggregate,
        sequence: 1,
        time: String::new(),
        context,
        attributes: Default::default(),
        payload: json::to_json(message)?.into(),
    };
    let mut message = envelope.to_message(TIMEOUTS)?;
    message.set_ordered(false);
    sqlx::query(SCHEDULE)
        .bind(E::TYPE)
        .bind(&envelope.aggregate.key)
        .bind(envelope.id)
        .bind(interval(delay))
        .bind(Json(message.headers))
        .bind(&*envelope.payload)
        .execute(&mut **tx)
        .await?;
    tx.has_scheduled = true;
    Ok(())
}

const SCHEDULE: &str = "
    INSERT INTO inbox_timeouts VALUES ($1, $2, $3, now() + $4, $5, $6)
    ON CONFLICT (key, event_type) WHERE NOT is_started
    DO UPDATE SET (event_id, due_at, headers, payload) = ($3, now() + $4, $5, $6)";

/// What [`cancel`] has found.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Cancellation {
    /// Once your transaction commits, the timeout makes no call and has no effect.
    Cancelled,
    /// No such timeout is scheduled, or the timeout has already taken effect, or its external call
    /// has started. In the last case the other system may have acted, so the timeout runs to its
    /// end, with retries if necessary.
    NothingToCancel,
}

/// Cancels the timeout of type `E` with this key.
///
/// Check the result, because the timeout's handler may have been faster. The cancellation and the
/// handler never both succeed.
pub async fn cancel<E: DomainEvent>(
    tx: &mut Transaction,
    key: impl ToString,
) -> Result<Cancellation, Error> {
    let deleted = sqlx::query(
        "DELETE FROM inbox_timeouts WHERE event_type = $1 AND key = $2 AND NOT is_started",
    )
    // Plan this statement anew each time. A plan that was cached while the table was small would
    // scan the whole table throughout a burst.
    .persistent(false)
    .bind(E::TYPE)
    .bind(key.to_string())
    .execute(&mut **tx)
    .await?;
    Ok(match deleted.rows_affected() {
        0 => Cancellation::NothingToCancel,
        _ => Cancellation::Cancelled,
    })
}

/// Delivers due timeouts to their handlers. Any number of instances may share a database.
#[derive(Debug)]
pub struct Dispatcher {
    outbox: Outbox,
    consumer: Consumer,
    /// The types and versions that have a handler, such as `ReservationExpired v1`. Any other
    /// timeout stays scheduled, because another release may have a handler for it. If no release
    /// takes the timeout, `outboxctl status` and the gauge `inbox_overdue_timeouts` report it.
    handler_keys: Vec<String>,
}

impl Dispatcher {
    /// Creates a dispatcher that passes due timeouts to `handlers`. Fails if the settings are
    /// invalid, or if two handlers have the same `TYPE`, unless they are for different versions of
    /// one timeout, with the same `AGGREGATE`.
    ///
    /// Call this function inside a Tokio runtime, because it spawns tasks.
    pub fn new(
        outbox: Outbox,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Result<Self, ConfigError> {
        ensure_distinct_types(&handlers)?;
        let handler_keys = handlers.keys();
        let handlers = handlers.wrap(|inner, is_external| {
            Box::new(UnlessCancelled {
                db: outbox.db.clone(),
                inner,
                is_external,
            })
        });
        // Only this service schedules timeouts, so every timeout is meant for a handler. A timeout
        // of an unknown type must therefore wait for its handler, and not be passed over.
        let handlers = handlers.ignoring_nothing();
        let subscription = Subscription::unordered("this service", ">", TIMEOUTS);
        let consumer = Consumer::new(outbox.clone(), subscription, handlers, config)?;
        Ok(Self {
            outbox,
            consumer,
            handler_keys,
        })
    }

    /// Processes one batch of due timeouts, and returns the number of processed timeouts. Call this
    /// in a test, in place of running a [`Runtime`](crate::Runtime). Fails if the database fails.
    ///
    /// After a restart or a restore of the database, this starts no timeout until a runtime has
    /// tried the repair.
    pub async fn run_once(&self) -> anyhow::Result<usize> {
        self.park_due().await?;
        Ok(self.consumer.deliver_parked().await?)
    }

    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let (poll_interval, idle_interval) = intervals();
        let poll = async {
            loop {
                let admission = &self.outbox.admission;
                admission.wait_for(Decision::allows_writes).await;
                let result = self.park_due().await;
                match &result {
                    // The wait lasts for good if no process runs the repair, so it must show.
                    Ok(due) if due.must_wait && !due.is_idle => {
                        self.outbox.health.report_failure(TIMEOUTS, WAITING, None);
                    }
                    _ => self.outbox.health.report(TIMEOUTS, &result),
                }
                let Ok(DueTimeouts {
                    parked,
                    is_idle,
                    must_wait,
                }) = result
                else {
                    tokio::time::sleep(POLL_INTERVAL).await;
                    continue;
                };
                // Otherwise the reconciler could take five seconds to notice a plain restart.
                if must_wait {
                    self.outbox.wake_reconciler.notify();
                }
                if parked > 0 {
                    self.consumer.wake_parked_loop();
                }
                if parked < BATCH_SIZE {
                    tokio::time::sleep(poll_interval).await;
                }
                if is_idle {
                    let scheduled = self.outbox.wake_dispatcher.notified();
                    let _ = tokio::time::timeout(idle_interval - poll_interval, scheduled).await;
                }
            }
        };
        tokio::join!(
            shutdown.run_until_cancelled(poll),
            self.consumer.run_parked(&shutdown)
        );
    }

    /// Turns one batch of due timeouts into parked events.
    async fn park_due(&self) -> sqlx::Result<DueTimeouts> {
        with_db_timeout(async {
            let mut tx = begin_indexed(&self.outbox.db).await?;
            let result = sqlx::query_as(PARK_DUE)
                .bind(TIMEOUTS)
                .bind(&self.handler_keys)
                .bind(BATCH_SIZE)
                .bind(UNORDERED_PREFIX)
                .bind(interval(IDLE_INTERVAL))
                .fetch_one(&mut *tx)
                .await?;
            tx.commit().await?;
            Ok(result)
        })
        .await
    }
}

/// Fails if two aggregate types share a `TYPE`, whatever their versions. [`schedule`] and [`cancel`]
/// find a timeout by its type and key alone, so the `Expired` of reservation 42 would replace the
/// `Expired` of cart 42.
fn ensure_distinct_types(handlers: &Handlers) -> Result<(), ConfigError> {
    let mut aggregate_types = HashMap::new();
    for view in handlers.views() {
        let event_type = view.event_type;
        let second = view.aggregate_type;
        let first = *aggregate_types.entry(event_type).or_insert(second);
        ensure(
            first == second,
            &format!(
                "the timeouts of {first} and of {second} both have the TYPE {event_type}, so one \
                 would replace the other: give each its own TYPE"
            ),
        )?;
    }
    Ok(())
}

/// Returns the poll interval and the idle interval. A test that makes a timeout due cannot wake
/// another process, so a build with crash points lets the test ask for short intervals.
fn intervals() -> (Duration, Duration) {
    if cfg!(feature = "crash-points") && std::env::var_os("POLL_TIMEOUTS_OFTEN").is_some() {
        return (Duration::from_millis(50), Duration::from_millis(50));
    }
    (POLL_INTERVAL, IDLE_INTERVAL)
}

#[derive(sqlx::FromRow)]
struct DueTimeouts {
    /// How many timeouts have become parked events.
    parked: i64,
    /// No timeout is due within [`IDLE_INTERVAL`].
    is_idle: bool,
    /// A repair holds all timeouts back: see `with_repair!`.
    must_wait: bool,
}

/// Gives a statement the one-row table `repair`. Its column `must_wait` is true while no timeout may
/// start, because a repair may still cancel that timeout. Without this wait:
///
/// 1. A backup has the timeout that releases reservation 42.
/// 2. The customer confirms, which cancels the timeout.
/// 3. An operator restores the backup, in which the timeout is overdue by now.
/// 4. The timeout's call releases the stock, before the repairer has cancelled the timeout again.
///
/// The write barrier alone does not prevent step 4, because it holds back only the transaction that
/// follows the call. If a handler had cancelled the timeout, that handler's event comes again while
/// the incident `inbox_rolled_back` is open, so timeouts wait for that incident too.
macro_rules! with_repair {
    ($statement:literal) => {
        concat!(
            "
    WITH repair AS (
        SELECT EXISTS (SELECT FROM outbox_reconciled_epoch WHERE epoch <> database_epoch())
            OR EXISTS (SELECT FROM data_loss_incidents WHERE kind = 'inbox_rolled_back' AND resolved_at IS NULL) AS must_wait
    ) ",
            $statement
        )
    };
}

/// Moves the messages of due timeouts to `parked_events`. Each timeout keeps its row in
/// `inbox_timeouts`, without headers and payload, so that the timeout can still be cancelled.
///
/// The statement also deletes what the inbox has recorded under the same ids. Without those two
/// deletions, a restore could drop a timeout:
///
/// 1. A timeout is being processed while the database is restored to a time before the timeout was
///    scheduled.
/// 2. The timeout's row is missing, so the timeout counts as cancelled, and the inbox records its
///    id as processed.
/// 3. The handler that scheduled the timeout runs again, and derives the same id. The inbox takes
///    the new timeout for a duplicate, so the timeout never takes effect.
///
/// The deletions are safe, because a timeout that still has its row has not taken effect. Any
/// record of that timeout in the inbox must be such a leftover.
const PARK_DUE: &str = with_repair!(",
    due AS (
        SELECT *, (headers ->> 'ce-dataschemaversion')::bigint AS event_version FROM inbox_timeouts
        WHERE payload IS NOT NULL AND due_at <= now() AND NOT (SELECT must_wait FROM repair)
          AND event_type || ' v' || (headers ->> 'ce-dataschemaversion') = ANY ($2)
        ORDER BY due_at LIMIT $3 FOR UPDATE SKIP LOCKED
    ), moved AS (
        UPDATE inbox_timeouts SET headers = NULL, payload = NULL WHERE event_id = ANY (ARRAY(SELECT event_id FROM due))
    ), stale_ids AS (
        DELETE FROM processed_events WHERE consumer = $1 AND event_id = ANY (ARRAY(SELECT event_id FROM due))
    ), stale_sequences AS (
        DELETE FROM inbox_sequences WHERE ctid = ANY (ARRAY(
            SELECT (SELECT ctid FROM inbox_sequences
                    WHERE (consumer, source, aggregate_type, aggregate_id) = ($1, $1, $4 || due.event_id, due.key))
            FROM due
        ))
    ), parked AS (
        INSERT INTO parked_events (consumer, source, subject, event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                   event_version, headers, payload, reason, next_attempt_at)
        SELECT $1, $1, $1, event_id, $4 || event_id, key, 1, event_type, event_version, headers, payload, 'ready', due_at FROM due
        ON CONFLICT DO NOTHING
    )
    SELECT count(*) AS parked, (SELECT must_wait FROM repair),
           coalesce((SELECT min(due_at) FROM inbox_timeouts WHERE payload IS NOT NULL) > now() + $5, true) AS is_idle
    FROM due");

/// Wraps the handler of a timeout, and runs that handler only in the transaction that deletes the
/// timeout's row. A cancellation deletes the same row, so either the handler or the cancellation
/// wins, and never both.
struct UnlessCancelled {
    db: PgPool,
    inner: Box<dyn ErasedHandler>,
    /// Whether the handler calls another system. Such a call cannot be rolled back, so the timeout
    /// wins over a cancellation as soon as the call starts.
    is_external: bool,
}

impl UnlessCancelled {
    /// Returns false if the timeout is cancelled, and fails if it must wait for a repair.
    async fn start(&self, timeout: &Envelope) -> Result<bool, HandlerError> {
        let find = sqlx::query_as(FIND).bind(timeout.id);
        let found: Option<(bool, bool)> = with_db_timeout(find.fetch_optional(&self.db)).await?;
        let Some((must_wait, may_lack_change)) = found else {
            return Ok(false);
        };
        // `PARK_DUE` has not held this timeout back, because it was parked before the restore.
        if must_wait {
            return Err(HandlerError::Unavailable(WAITING.into()));
        }
        if may_lack_change && with_db_timeout(lost_change::holds_back(&self.db, timeout)).await? {
            return Err(HandlerError::Unavailable(LACKS_A_CHANGE.into()));
        }
        if !self.is_external {
            return Ok(true);
        }
        let start = sqlx::query_scalar(START).bind(timeout.id);
        match with_db_timeout(start.fetch_optional(&self.db)).await? {
            Some(true) => Err(HandlerError::Unavailable(WAITING.into())),
            Some(false) => Ok(true),
            None => Ok(false),
        }
    }
}

impl ErasedHandler for UnlessCancelled {
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, CallResult> {
        Box::pin(async move {
            let id = envelope.id;
            let called = if self.start(&envelope).await? {
                Some(self.inner.call(with_cause(envelope), epochs).await?)
            } else {
                None
            };
            Ok(Arc::new((id, called)) as CallResult)
        })
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a CallResult>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            for (id, called) in events
                .into_iter()
                .filter_map(|called| called.downcast_ref::<(Uuid, Option<CallResult>)>())
            {
                if sqlx::query(TAKE)
                    // No cached plan, for the same reason as in `cancel`.
                    .persistent(false)
                    .bind(id)
                    .fetch_optional(&mut **tx)
                    .await?
                    .is_none()
                {
                    continue;
                }
                // The row was missing in `call` and exists now, so the timeout has been scheduled
                // again after a restore: see `PARK_DUE`. Fail, so that a retry runs the `call` that
                // was skipped.
                let called = called
                    .as_ref()
                    .ok_or("the timeout was scheduled again after a restore")?;
                self.inner.handle(tx, vec![called], is_shared).await?;
            }
            Ok(())
        })
    }
}

/// Names the timeout as the cause of what its handler appends, unless the timeout itself goes back to
/// a message. After a restore, a message comes again and schedules its timeout again. But a timeout
/// that a request has scheduled comes again only if the backup has its row.
fn with_cause(mut timeout: Arc<Envelope>) -> Arc<Envelope> {
    let scheduled_for = timeout.attributes.get("outboxcause");
    if scheduled_for.is_none_or(|cause| cause != CAUSED_BY_MESSAGE) {
        let timeout = Arc::make_mut(&mut timeout);
        timeout.context.cause = Some(timeout.id.to_string());
    }
    timeout
}

/// Returns whether all timeouts must wait, and whether a lost change could have cancelled this one.
/// Returns no row if the timeout is cancelled.
const FIND: &str = with_repair!(
    "
    SELECT must_wait, NOT is_started AND EXISTS (SELECT FROM recovered_events WHERE resolved_at IS NULL)
    FROM inbox_timeouts, repair WHERE event_id = $1"
);

/// Marks a timeout as started before its external call, so that the timeout can no longer be
/// cancelled. Returns whether the timeout must wait instead, because the database may have been
/// restored since `FIND`, or no row if the timeout is cancelled.
///
/// A locked row belongs to a cancellation that has not committed yet. Waiting for the lock would
/// hold a connection for as long as that transaction lasts, so `NOWAIT` makes this attempt fail,
/// and the timeout is retried.
const START: &str = with_repair!(
    "
    UPDATE inbox_timeouts SET is_started = is_started OR NOT must_wait FROM repair
    WHERE event_id = (SELECT event_id FROM inbox_timeouts WHERE event_id = $1 FOR UPDATE NOWAIT)
    RETURNING must_wait"
);

const TAKE: &str = "DELETE FROM inbox_timeouts WHERE event_id = $1 RETURNING true";
