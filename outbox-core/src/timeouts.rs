//! Timeouts: messages that a service schedules for itself, such as "release this reservation in 15 minutes".
//!
//! A timeout commits with the change that schedules it, and takes effect once, about a second after it is due. Register its handler
//! with [`Runtime::timeouts`](crate::Runtime::timeouts). It is ordered behind no event, and holds back none.
//!
//! A due timeout becomes a parked event of the subscription `timeouts`, which gives it the inbox's retries and dead letters.

use std::sync::Arc;
use std::time::Duration;

use serde::Serialize;
use sqlx::PgPool;
use sqlx::types::Json;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::config::{ConfigError, ConsumerConfig};
use crate::consumer::registry::{Called, ErasedHandler, HandlerFuture};
use crate::consumer::{Consumer, ConsumerError, Handlers, Subscription};
use crate::database::{interval, with_db_timeout};
use crate::derived;
use crate::event::{AggregateId, DomainEvent, Envelope};
use crate::outbox::{AppendError, Outbox, Transaction};
use crate::wire::UNORDERED_PREFIX;

/// The name of the subscription, and the source of its messages.
pub(crate) const NAME: &str = "timeouts";
const POLL_INTERVAL: Duration = Duration::from_secs(1);
const BATCH_SIZE: i64 = 1_000;

/// Schedules `message` for `delay` from now, on the database's clock. It replaces a pending timeout of the same type and key.
/// The handler finds the key in `envelope.aggregate.key`.
pub async fn schedule<E: DomainEvent + Serialize>(
    tx: &mut Transaction,
    key: impl ToString,
    delay: Duration,
    message: &E,
) -> Result<(), AppendError> {
    let context = tx.context.clone().ok_or(AppendError::NoContext)?;
    let aggregate =
        Some(AggregateId::new(E::AGGREGATE, key)).filter(AggregateId::is_valid).ok_or(AppendError::InvalidAggregate)?;
    let envelope = Envelope {
        id: context.id_seed.map_or_else(Uuid::now_v7, |seed| derived::event_id(seed, E::TYPE, &aggregate, 0)),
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
    Ok(())
}

const SCHEDULE: &str = "
    INSERT INTO inbox_timeouts VALUES ($1, $2, $3, now() + $4, $5, $6)
    ON CONFLICT (key, event_type) DO UPDATE SET (event_id, due_at, headers, payload) = ($3, now() + $4, $5, $6)";

/// Cancels the timeout of type `E` with this key. Returns false if there is none, or if it has taken effect.
///
/// After `true` and a commit it never takes effect, although an external call may already have been made.
pub async fn cancel<E: DomainEvent>(tx: &mut Transaction, key: impl ToString) -> sqlx::Result<bool> {
    let delete = sqlx::query("DELETE FROM inbox_timeouts WHERE event_type = $1 AND key = $2")
        .bind(E::TYPE)
        .bind(key.to_string());
    Ok(delete.execute(&mut **tx).await?.rows_affected() > 0)
}

/// Delivers due timeouts to their handlers. Any number of instances may share a database.
pub struct Dispatcher {
    outbox: Outbox,
    consumer: Consumer,
    /// Other types stay scheduled, for a newer release or until `outboxctl status` reports them.
    event_types: Vec<&'static str>,
}

impl Dispatcher {
    /// Call it inside a Tokio runtime.
    pub fn new(outbox: Outbox, handlers: Handlers, config: ConsumerConfig) -> Result<Self, ConfigError> {
        let event_types = handlers.event_types();
        let handlers = handlers.wrap(|inner| Box::new(UnlessCancelled { db: outbox.db.clone(), inner }));
        let consumer =
            Consumer::new(outbox.clone(), Subscription::unordered("this service", ">", NAME), handlers, config)?;
        Ok(Self { outbox, consumer, event_types })
    }

    /// Processes up to 100 due timeouts, and returns their number.
    pub async fn run_once(&self) -> Result<usize, ConsumerError> {
        self.park_due().await?;
        self.consumer.deliver_parked().await
    }

    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let poll = async {
            loop {
                let parked = self.park_due().await;
                self.outbox.health.report(NAME, &parked);
                if parked.is_ok_and(|count| count > 0) {
                    self.consumer.wake_parked_loop();
                }
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        tokio::join!(shutdown.run_until_cancelled(poll), self.consumer.run_parked(&shutdown));
    }

    async fn park_due(&self) -> sqlx::Result<u64> {
        let query = sqlx::query(PARK_DUE).bind(NAME).bind(&self.event_types).bind(BATCH_SIZE).bind(UNORDERED_PREFIX);
        Ok(with_db_timeout(query.execute(&self.outbox.db)).await?.rows_affected())
    }
}

const PARK_DUE: &str = "
    WITH due AS (
        SELECT * FROM inbox_timeouts WHERE payload IS NOT NULL AND due_at <= now() AND event_type = ANY ($2)
        ORDER BY due_at LIMIT $3 FOR UPDATE SKIP LOCKED
    ), moved AS (
        UPDATE inbox_timeouts SET headers = NULL, payload = NULL WHERE event_id = ANY (ARRAY(SELECT event_id FROM due))
    )
    INSERT INTO parked_events (consumer, source, subject, event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                               headers, payload, reason, next_attempt_at)
    SELECT $1, $1, $1, event_id, $4 || event_id, key, 1, event_type, headers, payload, 'retry', due_at FROM due
    ON CONFLICT DO NOTHING";

/// Runs a handler only in the transaction that deletes its timeout, so that either the handler or a cancellation wins.
struct UnlessCancelled {
    db: PgPool,
    inner: Box<dyn ErasedHandler>,
}

impl ErasedHandler for UnlessCancelled {
    fn call(&self, envelope: Arc<Envelope>) -> HandlerFuture<'_, Called> {
        Box::pin(async move {
            let pending = sqlx::query("SELECT FROM inbox_timeouts WHERE event_id = $1").bind(envelope.id);
            Ok(match with_db_timeout(pending.fetch_optional(&self.db)).await? {
                Some(_) => Arc::new((envelope.id, self.inner.call(envelope).await?)) as Called,
                None => Arc::new(()),
            })
        })
    }

    fn handle<'a>(
        &'a self,
        tx: &'a mut Transaction,
        events: Vec<&'a Called>,
        is_shared: bool,
    ) -> HandlerFuture<'a, ()> {
        Box::pin(async move {
            for (id, called) in events.into_iter().filter_map(|called| called.downcast_ref::<(Uuid, Called)>()) {
                if sqlx::query(TAKE).bind(id).fetch_optional(&mut **tx).await?.is_some() {
                    self.inner.handle(tx, vec![called], is_shared).await?;
                }
            }
            Ok(())
        })
    }
}

/// A request may lock its row and then cancel. With a lock timeout below `deadlock_timeout`, the handler gives way.
const TAKE: &str = "DELETE FROM inbox_timeouts WHERE event_id = $1 RETURNING set_config('lock_timeout', '250ms', true)";
