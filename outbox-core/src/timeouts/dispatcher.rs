//! Turns due timeouts into parked events, which a consumer of their own then applies.

use std::collections::HashMap;
use std::time::Duration;

use tokio_util::sync::CancellationToken;

use super::cancellable::{UnlessCancelled, WAITING, with_repair};
use crate::config::{ConfigError, ConsumerConfig, ensure};
use crate::consumer::subscription::TIMEOUTS;
use crate::consumer::{Consumer, Handlers, Subscription};
use crate::db::{begin_indexed, interval, with_db_timeout};
use crate::nats::wire::UNORDERED_PREFIX;
use crate::outbox::Outbox;
use crate::outbox::admission::Decision;

const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// The poll interval while no timeout is due within this time. When this process commits a new
/// timeout, the dispatcher is woken early.
const IDLE_INTERVAL: Duration = Duration::from_secs(10);
const BATCH_SIZE: i64 = 1_000;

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

/// Fails if two aggregate types share a `TYPE`, whatever their versions. `schedule` and `cancel`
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
