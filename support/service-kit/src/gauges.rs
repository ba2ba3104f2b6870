//! Gauges that the process counts in the database and at the broker, every few seconds.

use std::sync::atomic::{AtomicI32, Ordering};
use std::time::Duration;

use futures::future::join_all;
use serde::Serialize;
use sqlx::{FromRow, PgPool};

use outbox_core::tools::IncidentKind;
use outbox_core::{Broker, BrokerError, Health, Subscription, with_second_try};

use crate::{measure, states};

/// How often the process counts.
const PERIOD: Duration = Duration::from_secs(5);

/// The log names a transaction that is older.
const OLD_SECONDS: f64 = 300.0;

/// Counts the waiting events in the outbox and the inbox of one service.
#[derive(Debug)]
pub struct Gauges {
    db: PgPool,
    requests: Option<(PgPool, PgPool)>,
    consumers: Vec<(Broker, Subscription)>,
    /// The database process whose old transaction the log named last; 0 for none.
    named: AtomicI32,
}

impl Gauges {
    /// The gauges of the outbox in `db`.
    pub fn new(db: PgPool) -> Self {
        Self { db, requests: None, consumers: Vec::new(), named: AtomicI32::new(0) }
    }

    /// Counts the connections for requests too: those that read, and those that write.
    #[must_use]
    pub fn with_requests(self, reads: PgPool, writes: PgPool) -> Self {
        Self { requests: Some((reads, writes)), ..self }
    }

    /// Counts the inbox of a consumer too, and the consumer's lag at the broker. Several consumers add up.
    #[must_use]
    pub fn with_consumer(mut self, broker: Broker, subscription: Subscription) -> Self {
        self.consumers.push((broker, subscription));
        self
    }

    /// Counts once.
    ///
    /// # Errors
    /// The error of the database. If the broker is unreachable, its gauges keep their values.
    pub async fn run_once(&self) -> Result<(), sqlx::Error> {
        // First, because the alert on the lag matters most while the database does not reply.
        self.count_lag().await;
        count_connections("work", &self.db);
        if let Some((reads, writes)) = &self.requests {
            count_connections("reads", reads);
            count_connections("writes", writes);
        }
        let waiting = states::count_unpublished(&self.db).await?;
        metrics::gauge!(measure::OLDEST_UNPUBLISHED).set(waiting.oldest_age_seconds);
        for (state, count) in waiting.by_state {
            metrics::gauge!(measure::EVENTS, "state" => state).set(count as f64);
        }
        let losses = states::count_losses(&self.db).await?;
        for kind in IncidentKind::ALL.map(IncidentKind::as_str) {
            metrics::gauge!(measure::LOSSES, "kind" => kind).set(losses.get(kind).copied().unwrap_or_default() as f64);
        }
        self.name_an_old_transaction().await?;
        if !self.consumers.is_empty() {
            self.count_inbox().await?;
        }
        Ok(())
    }

    async fn count_inbox(&self) -> Result<(), sqlx::Error> {
        let (mut gap, mut retry, mut dead) = (0, 0, 0);
        for (_, subscription) in &self.consumers {
            let waiting = states::count_waiting(&self.db, &subscription.durable).await?;
            gap += waiting.gap;
            retry += waiting.retry;
            dead += waiting.dead;
        }
        metrics::gauge!(measure::PARKED, "reason" => "gap").set(gap as f64);
        metrics::gauge!(measure::PARKED, "reason" => "retry").set(retry as f64);
        metrics::gauge!(measure::DEAD_LETTERS).set(dead as f64);
        Ok(())
    }

    async fn count_lag(&self) {
        join_all(self.consumers.iter().map(async |(broker, subscription)| {
            let (pending, ack_pending) = match subscription.lag(broker).await {
                // The other service has not made its stream yet.
                Err(BrokerError::NoStream(_)) => (0, 0),
                Ok(lag) => lag,
                Err(_) => return,
            };
            let consumer = &subscription.durable;
            metrics::gauge!(measure::PENDING, "consumer" => consumer.clone()).set(pending as f64);
            metrics::gauge!(measure::ACK_PENDING, "consumer" => consumer.clone()).set(ack_pending as f64);
        }))
        .await;
    }

    /// Logs the transaction that keeps vacuum from removing dead rows of the outbox, because claims grow slow.
    async fn name_an_old_transaction(&self) -> Result<(), sqlx::Error> {
        let oldest = oldest_transaction(&self.db).await?;
        metrics::gauge!(measure::SNAPSHOT_AGE).set(oldest.as_ref().map_or(0.0, |oldest| oldest.age_seconds));
        let old = oldest.filter(|oldest| oldest.age_seconds > OLD_SECONDS);
        let pid = old.as_ref().map_or(0, |old| old.pid);
        // Only once for each transaction.
        if self.named.swap(pid, Ordering::Relaxed) != pid
            && let Some(old) = old
        {
            tracing::warn!(
                pid,
                application = old.application,
                database_user = old.database_user,
                state = old.state,
                age_seconds = old.age_seconds,
                "an old transaction keeps vacuum from cleaning the outbox"
            );
        }
        Ok(())
    }

    /// Counts every few seconds, and reports to `health` whether it can. If it cannot, the gauges stay as they are.
    pub async fn run(self, health: Health) {
        loop {
            health.report("gauges", &with_second_try(|| self.run_once()).await);
            tokio::time::sleep(PERIOD).await;
        }
    }
}

fn count_connections(pool: &'static str, db: &PgPool) {
    let (all, idle) = (f64::from(db.size()), db.num_idle() as f64);
    metrics::gauge!(measure::POOL, "pool" => pool, "state" => "used").set(all - idle);
    metrics::gauge!(measure::POOL, "pool" => pool, "state" => "idle").set(idle);
}

/// A transaction that keeps vacuum from removing dead rows of the outbox.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct OldTransaction {
    pub pid: i32,
    pub application: String,
    pub database_user: String,
    pub state: String,
    pub age_seconds: f64,
    /// Number of transactions that have begun since.
    pub transactions_since: i32,
}

/// The transaction that holds back vacuum the most, if one does.
pub async fn oldest_transaction(db: &PgPool) -> Result<Option<OldTransaction>, sqlx::Error> {
    sqlx::query_as(OLDEST_TRANSACTION).fetch_optional(db).await
}

/// A transaction holds back vacuum by its snapshot, or by its own changes: a session that has written and then
/// idles has no snapshot.
///
/// Without pg_read_all_stats, the query sees only the sessions of its own role. That is enough for the most
/// common cause, a forgotten transaction of the service itself. Some processes of the server have no user. A running vacuum
/// holds back no other.
const OLDEST_TRANSACTION: &str = "
SELECT pid, application_name AS application, coalesce(usename::text, backend_type) AS database_user,
       coalesce(state, '') AS state,
       greatest(0, extract(epoch FROM clock_timestamp() - xact_start))::float8 AS age_seconds,
       greatest(age(backend_xmin), age(backend_xid)) AS transactions_since
FROM pg_stat_activity
WHERE datname = current_database() AND pid <> pg_backend_pid()
  AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)
  AND xact_start IS NOT NULL
  AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
ORDER BY transactions_since DESC, xact_start
LIMIT 1";
