//! Timeouts: messages that a service schedules for itself, such as "release this reservation in 15
//! minutes".
//!
//! A timeout commits with the change that schedules it, and takes effect once, about a second after
//! it is due. Register its handler with [`Runtime::timeouts`](crate::Runtime::timeouts). It is
//! ordered behind no event, and holds back none. If the process that schedules it has no such
//! handler or dies, a short one can take up to ten seconds.
//!
//! A due timeout becomes a parked event of the subscription `timeouts`, which gives it the inbox's
//! retries and dead letters.
//!
//! # Examples
//!
//! ```
//! use std::time::Duration;
//!
//! use outbox_core::{DomainEvent, Transaction, timeouts};
//!
//! #[derive(serde::Serialize, serde::Deserialize)]
//! struct ReservationExpired;
//!
//! impl DomainEvent for ReservationExpired {
//!     const AGGREGATE: &'static str = "reservation";
//!     const TYPE: &'static str = "ReservationExpired";
//! }
//!
//! async fn reserve(tx: &mut Transaction, id: &str) -> anyhow::Result<()> {
//!     timeouts::schedule(tx, id, Duration::from_secs(15 * 60), &ReservationExpired).await?;
//!     Ok(())
//! }
//!
//! /// Returns false if it is too late.
//! async fn confirm(tx: &mut Transaction, id: &str) -> sqlx::Result<bool> {
//!     timeouts::cancel::<ReservationExpired>(tx, id).await
//! }
//! ```

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sqlx::PgPool;
use sqlx::types::Json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::{ConfigError, ConsumerConfig};
use crate::consumer::epoch::EpochSource;
use crate::consumer::registry::{Called, ErasedHandler, HandlerFuture};
use crate::consumer::{Consumer, ConsumerError, Handlers, Subscription};
use crate::db::{begin_indexed, interval, with_db_timeout};
use crate::event::{AggregateId, DomainEvent, Envelope};
use crate::nats::wire::UNORDERED_PREFIX;
use crate::outbox::{AppendError, Outbox, Transaction, derived};

/// The name of the subscription, and the source of its messages.
pub(crate) const NAME: &str = "timeouts";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval while no timeout is due within it. A commit of this process ends that wait.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const BATCH_SIZE: i64 = 1_000;

/// Schedules `message` for `delay` from now, on the database's clock. It replaces a timeout of the
/// same type and key that could still be [cancelled](cancel).
///
/// The handler finds the key in `envelope.aggregate.key`.
pub async fn schedule<E: DomainEvent + Serialize>(
    tx: &mut Transaction,
    key: impl ToString,
    delay: Duration,
    message: &E,
) -> Result<(), AppendError> {
    let context = tx.context.clone().ok_or(AppendError::NoContext)?;
    let aggregate = Some(AggregateId::new(E::AGGREGATE, key))
        .filter(AggregateId::is_valid)
        .ok_or(AppendError::InvalidAggregate)?;
    let envelope = Envelope {
        id: context.id_seed.map_or_else(Uuid::now_v7, |seed| {
            derived::event_id(seed, E::TYPE, &aggregate, 0)
        }),
        source: NAME.to_owned(),
        event_type: E::TYPE.to_owned(),
        version: E::VERSION,
        aggregate,
        sequence: 1,
        time: String::new(),
        context,
        attributes: Default::default(),
        payload: serde_json::to_vec(message)?.into(),
    };
    let mut message = envelope.to_message(NAME)?;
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
    tx.has_timeout = true;
    Ok(())
}

const SCHEDULE: &str = "
    INSERT INTO inbox_timeouts VALUES ($1, $2, $3, now() + $4, $5, $6)
    ON CONFLICT (key, event_type) WHERE NOT is_started
    DO UPDATE SET (event_id, due_at, headers, payload) = ($3, now() + $4, $5, $6)";

/// Cancels the timeout of type `E` with this key. After `true` and a commit, it makes no call and
/// has no effect.
///
/// Returns false if there is none, if it has taken effect, or if its external call has started. The
/// other system may then have acted, so the timeout completes, with retries if it needs them.
pub async fn cancel<E: DomainEvent>(
    tx: &mut Transaction,
    key: impl ToString,
) -> sqlx::Result<bool> {
    Ok(sqlx::query(
        "DELETE FROM inbox_timeouts WHERE event_type = $1 AND key = $2 AND NOT is_started",
    )
    // A cached plan for a small table would scan the table throughout a burst.
    .persistent(false)
    .bind(E::TYPE)
    .bind(key.to_string())
    .execute(&mut **tx)
    .await?
    .rows_affected()
        > 0)
}

/// Delivers due timeouts to their handlers. Any number of instances may share a database.
pub struct Dispatcher {
    outbox: Outbox,
    consumer: Consumer,
    /// Other types and versions stay scheduled, for another release or until `outboxctl status`
    /// reports them.
    handler_keys: Vec<String>,
}

impl Dispatcher {
    /// Call it inside a Tokio runtime.
    pub fn new(
        outbox: Outbox,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Result<Self, ConfigError> {
        let handler_keys = handlers.keys();
        let handlers = handlers.wrap(|inner, is_external| {
            Box::new(UnlessCancelled {
                db: outbox.db.clone(),
                inner,
                is_external,
            })
        });
        // Only this service schedules timeouts, so each of them is meant for a handler.
        let subscription = Subscription {
            keeps_unknown_types: true,
            ..Subscription::unordered("this service", ">", NAME)
        };
        let consumer = Consumer::new(outbox.clone(), subscription, handlers, config)?;
        Ok(Self {
            outbox,
            consumer,
            handler_keys,
        })
    }

    /// Processes one batch of due timeouts, and returns their number.
    pub async fn run_once(&self) -> Result<usize, ConsumerError> {
        self.park_due().await?;
        self.consumer.deliver_parked().await
    }

    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let poll = async {
            loop {
                let parked = self.park_due().await;
                self.outbox.health.report(NAME, &parked);
                let (count, is_idle) = parked.unwrap_or_default();
                if count > 0 {
                    self.consumer.wake_parked_loop();
                }
                if count < BATCH_SIZE {
                    tokio::time::sleep(POLL_INTERVAL).await;
                }
                if is_idle {
                    let scheduled = self.outbox.timeout_scheduled.notified();
                    let _ = tokio::time::timeout(IDLE_INTERVAL - POLL_INTERVAL, scheduled).await;
                }
            }
        };
        tokio::join!(
            shutdown.run_until_cancelled(poll),
            self.consumer.run_parked(&shutdown)
        );
    }

    /// Returns the number of due timeouts, and true if there is none within [`IDLE_INTERVAL`].
    async fn park_due(&self) -> sqlx::Result<(i64, bool)> {
        with_db_timeout(async {
            let mut tx = begin_indexed(&self.outbox.db).await?;
            let result = sqlx::query_as(PARK_DUE)
                .bind(NAME)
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

/// The two deletions are for a restore, which could otherwise drop a timeout:
///
/// 1. The timeout is in flight while the database returns to a time before it was scheduled.
/// 2. Its row is missing, so it counts as cancelled, and the inbox records its id.
/// 3. The handler that scheduled it runs again, and derives the same id. The inbox would take that
///    for a duplicate.
///
/// A timeout that still has its row has not taken effect, so any record of it is such a leftover.
const PARK_DUE: &str = "
    WITH due AS (
        SELECT *, (headers ->> 'ce-dataschemaversion')::bigint AS event_version FROM inbox_timeouts
        WHERE payload IS NOT NULL AND due_at <= now()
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
    SELECT count(*), coalesce((SELECT min(due_at) FROM inbox_timeouts WHERE payload IS NOT NULL) > now() + $5, true)
    FROM due";

/// Runs a handler only in the transaction that deletes its timeout, so that either the handler or a
/// cancellation wins.
struct UnlessCancelled {
    db: PgPool,
    inner: Box<dyn ErasedHandler>,
    /// A call cannot be rolled back, so such a timeout wins as soon as its call starts.
    is_external: bool,
}

impl ErasedHandler for UnlessCancelled {
    fn call(
        &self,
        envelope: Arc<Envelope>,
        epochs: Option<EpochSource>,
    ) -> HandlerFuture<'_, Called> {
        Box::pin(async move {
            let pending =
                sqlx::query(if self.is_external { START } else { FIND }).bind(envelope.id);
            let id = envelope.id;
            let called = match with_db_timeout(pending.fetch_optional(&self.db)).await? {
                Some(_) => Some(self.inner.call(envelope, epochs).await?),
                None => None,
            };
            Ok(Arc::new((id, called)) as Called)
        })
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a Called>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            for (id, called) in events
                .into_iter()
                .filter_map(|called| called.downcast_ref::<(Uuid, Option<Called>)>())
            {
                if sqlx::query(TAKE)
                    // As in `cancel`.
                    .persistent(false)
                    .bind(id)
                    .fetch_optional(&mut **tx)
                    .await?
                    .is_none()
                {
                    continue;
                }
                // It looked cancelled, and has been scheduled again since: see `PARK_DUE`.
                let called = called
                    .as_ref()
                    .ok_or("the timeout was scheduled again after a restore")?;
                self.inner.handle(tx, vec![called], is_shared).await?;
            }
            Ok(())
        })
    }
}

const FIND: &str = "SELECT FROM inbox_timeouts WHERE event_id = $1";

/// A locked row belongs to a cancellation that has not committed yet. To wait for it would hold a
/// connection for as long as that transaction likes, so the timeout fails and is retried.
const START: &str = "
    UPDATE inbox_timeouts SET is_started = true
    WHERE event_id = (SELECT event_id FROM inbox_timeouts WHERE event_id = $1 FOR UPDATE NOWAIT)
    RETURNING true";

const TAKE: &str = "DELETE FROM inbox_timeouts WHERE event_id = $1 RETURNING true";
