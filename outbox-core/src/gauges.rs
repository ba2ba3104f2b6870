//! Gauges sampled from the database and the broker.

use std::collections::HashMap;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use futures::future::join_all;
use serde::Serialize;
use sqlx::{FromRow, PgPool};
use strum::VariantNames;

use crate::consumer::Subscription;
use crate::consumer::parking::store::ParkedReason;
use crate::db::incidents::IncidentKind;
use crate::db::with_db_timeout;
use crate::nats::broker::{Broker, BrokerError};
use crate::outbox::states::with_states;
use crate::telemetry::health::Health;
use crate::telemetry::metric;
use crate::util::sync::lock;

const INTERVAL: Duration = Duration::from_secs(10);

/// Older transactions are logged.
const OLD_TRANSACTION_SECONDS: f64 = 300.0;

const GAP_LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Counts the waiting events in the outbox and the inbox of one service.
#[derive(Debug)]
pub struct Gauges {
    db: PgPool,
    pools: Vec<(&'static str, PgPool)>,
    consumers: Vec<(Broker, Subscription)>,
    inboxes: Vec<String>,
    counts_timeouts: bool,
    oldest: Mutex<Option<Watched>>,
    gaps_logged_at: Mutex<Option<Instant>>,
}

/// The oldest transaction of the last sample.
#[derive(Debug)]
struct Watched {
    virtual_id: String,
    first_seen_at: Instant,
    is_logged: bool,
}

impl Gauges {
    /// The gauges of the outbox in `db`.
    pub fn new(db: PgPool) -> Self {
        Self {
            db,
            pools: Vec::new(),
            consumers: Vec::new(),
            inboxes: Vec::new(),
            counts_timeouts: false,
            oldest: Mutex::new(None),
            gaps_logged_at: Mutex::new(None),
        }
    }

    /// Counts the connections of these named pools too.
    #[must_use]
    pub fn with_pools(self, pools: Vec<(&'static str, PgPool)>) -> Self {
        Self { pools, ..self }
    }

    /// Counts the inbox of a consumer too, and the consumer's lag at the broker. Several consumers
    /// add up.
    #[must_use]
    pub fn with_consumer(mut self, broker: Broker, subscription: Subscription) -> Self {
        self.consumers.push((broker, subscription.clone()));
        self.with_inbox(&subscription.durable)
    }

    pub(crate) fn with_inbox(mut self, consumer: &str) -> Self {
        self.inboxes.push(consumer.to_owned());
        self
    }

    /// Counts the overdue timeouts too.
    pub(crate) fn with_timeouts(self) -> Self {
        Self {
            counts_timeouts: true,
            ..self
        }
    }

    /// Updates the gauges once. Those of an unreachable broker keep their values.
    pub async fn run_once(&self) -> sqlx::Result<()> {
        // First, because the alert on the lag matters most while the database does not reply.
        self.count_lag().await;
        for (name, pool) in &self.pools {
            let idle = pool.num_idle() as f64;
            metrics::gauge!(metric::POOL, "pool" => *name, "state" => "used")
                .set(f64::from(pool.size()) - idle);
            metrics::gauge!(metric::POOL, "pool" => *name, "state" => "idle").set(idle);
        }
        let states: Vec<(String, i64, f64)> = sqlx::query_as(COUNT_UNPUBLISHED)
            .fetch_all(&self.db)
            .await?;
        let waiting = states
            .iter()
            .filter(|(state, ..)| state != "failed" && state != "blocked");
        metrics::gauge!(metric::OLDEST_UNPUBLISHED)
            .set(waiting.map(|(.., age)| *age).fold(0.0, f64::max));
        for name in ["ready", "scheduled", "leased", "blocked", "failed"] {
            let count = states
                .iter()
                .find(|(state, ..)| state == name)
                .map_or(0, |(_, count, _)| *count);
            metrics::gauge!(metric::EVENTS, "state" => name).set(count as f64);
        }
        let incidents: HashMap<String, i64> = sqlx::query_as(COUNT_INCIDENTS)
            .fetch_all(&self.db)
            .await?
            .into_iter()
            .collect();
        for &kind in IncidentKind::VARIANTS {
            metrics::gauge!(metric::INCIDENTS, "kind" => kind)
                .set(incidents.get(kind).copied().unwrap_or_default() as f64);
        }
        self.report_old_transaction().await?;
        if self.counts_timeouts {
            let overdue: i64 = sqlx::query_scalar(COUNT_OVERDUE_TIMEOUTS)
                .fetch_one(&self.db)
                .await?;
            metrics::gauge!(metric::OVERDUE_TIMEOUTS).set(overdue as f64);
        }
        if !self.inboxes.is_empty() {
            self.count_inbox().await?;
        }
        Ok(())
    }

    async fn count_inbox(&self) -> sqlx::Result<()> {
        let counts: Vec<(String, i64)> = sqlx::query_as(COUNT_INBOX)
            .bind(&self.inboxes)
            .bind(ParkedReason::VARIANTS)
            .fetch_all(&self.db)
            .await?;
        let has_gaps = counts
            .iter()
            .any(|(what, count)| what == "missing" && *count > 0);
        for (what, count) in counts {
            let gauge = match &*what {
                "missing" => metrics::gauge!(metric::GAPS),
                "dead" => metrics::gauge!(metric::DEAD_LETTERS),
                _ => metrics::gauge!(metric::PARKED, "reason" => what),
            };
            gauge.set(count as f64);
        }
        if has_gaps {
            self.log_gaps().await?;
        }
        Ok(())
    }

    /// Logs the oldest gaps once a minute, for a team that has a log but no alerts.
    async fn log_gaps(&self) -> sqlx::Result<()> {
        if lock(&self.gaps_logged_at).is_some_and(|at| at.elapsed() < GAP_LOG_INTERVAL) {
            return Ok(());
        }
        let query = sqlx::query_as(OLDEST_GAPS).bind(&self.inboxes);
        let gaps: Vec<(String, String, String, i64)> = query.fetch_all(&self.db).await?;
        for (subscription, aggregate_type, aggregate_id, sequence) in gaps {
            tracing::warn!(
                subscription,
                aggregate_type,
                aggregate_id,
                sequence,
                "an event waits for an earlier event of its aggregate that has not arrived; see `outboxctl status`"
            );
        }
        *lock(&self.gaps_logged_at) = Some(Instant::now());
        Ok(())
    }

    async fn count_lag(&self) {
        join_all(self.consumers.iter().map(async |(broker, subscription)| {
            let (pending, ack_pending) = match subscription.lag(broker).await {
                // The other service has not created its stream yet.
                Err(BrokerError::NoStream(_)) => (0, 0),
                Ok(lag) => lag,
                Err(_) => return,
            };
            let consumer = &subscription.durable;
            metrics::gauge!(metric::PENDING, "consumer" => consumer.clone()).set(pending as f64);
            metrics::gauge!(metric::ACK_PENDING, "consumer" => consumer.clone())
                .set(ack_pending as f64);
        }))
        .await;
    }

    /// Logs the transaction that keeps vacuum from removing dead rows of the outbox, because claims
    /// grow slow.
    async fn report_old_transaction(&self) -> sqlx::Result<()> {
        let oldest = oldest_transaction(&self.db).await?;
        let mut watched = lock(&self.oldest);
        let Some(oldest) = oldest else {
            metrics::gauge!(metric::SNAPSHOT_AGE).set(0.0);
            return Ok(());
        };
        watched.take_if(|watched| watched.virtual_id != oldest.virtual_id);
        let watched = watched.get_or_insert_with(|| Watched {
            virtual_id: oldest.virtual_id.clone(),
            first_seen_at: Instant::now(),
            is_logged: false,
        });
        // If PostgreSQL hides the transaction's start, its age counts from the first sample that saw it.
        let age_seconds = oldest
            .age_seconds
            .unwrap_or(watched.first_seen_at.elapsed().as_secs_f64());
        metrics::gauge!(metric::SNAPSHOT_AGE).set(age_seconds);
        if age_seconds > OLD_TRANSACTION_SECONDS && !watched.is_logged {
            watched.is_logged = true;
            tracing::warn!(
                pid = oldest.pid,
                application = oldest.application,
                database_user = oldest.database_user,
                state = oldest.state,
                age_seconds,
                "an old transaction keeps vacuum from cleaning the outbox"
            );
        }
        Ok(())
    }

    /// Updates the gauges every 10 s, and reports failures to `health`.
    pub async fn run(self, health: Health) {
        loop {
            health.report("gauges", &with_db_timeout(self.run_once()).await);
            tokio::time::sleep(INTERVAL).await;
        }
    }
}

/// Reads at most 100,000 events through the partial index, so that a backlog costs little.
const COUNT_UNPUBLISHED: &str = concat!(
    "SELECT state, count(*), extract(epoch FROM clock_timestamp() - min(created_at))::float8 FROM (",
    with_states!(
        "(SELECT * FROM outbox_deliveries WHERE published_at IS NULL AND created_at >= '-infinity'
          ORDER BY created_at LIMIT 100000) oldest"
    ),
    ") states GROUP BY state"
);

/// Each count stops at 10,000, because it runs on the handlers' pool and every alert fires long
/// before. The order makes it use the index, so that it does not read the events of other reasons.
const COUNT_INBOX: &str = "
    SELECT wanted.reason, sum(counted.count)::bigint
    FROM unnest($1::text[]) AS inbox (consumer)
    CROSS JOIN unnest($2::text[]) AS wanted (reason)
    CROSS JOIN LATERAL (
        SELECT count(*) FROM (
            SELECT FROM parked_events WHERE consumer = inbox.consumer AND reason = wanted.reason ORDER BY parked_at LIMIT 10000
        ) capped
    ) counted
    GROUP BY wanted.reason
    UNION ALL
    SELECT 'missing', count(*) FROM (SELECT FROM inbox_gaps WHERE consumer = ANY ($1) LIMIT 10000) capped
    UNION ALL
    SELECT 'dead', count(*) FROM (SELECT FROM dead_letters WHERE consumer = ANY ($1) LIMIT 10000) capped";

const OLDEST_GAPS: &str = "
    SELECT consumer, aggregate_type, aggregate_id, aggregate_sequence FROM inbox_gaps
    WHERE consumer = ANY ($1) ORDER BY parked_at LIMIT 5";

/// A dispatcher clears `payload` when it takes a timeout, which it does within ten seconds.
const COUNT_OVERDUE_TIMEOUTS: &str = "
    SELECT count(*) FROM (
        SELECT FROM inbox_timeouts WHERE payload IS NOT NULL AND due_at < now() - interval '1 minute' ORDER BY due_at LIMIT 10000
    ) capped";

/// A repaired incident still counts for an hour, so that an alert shows it.
const COUNT_INCIDENTS: &str = "
    SELECT kind, count(*) FROM data_loss_incidents
    WHERE resolved_at IS NULL OR noticed_at > now() - interval '1 hour'
    GROUP BY kind";

/// A transaction that keeps vacuum from removing dead rows of the outbox.
#[derive(Debug, Clone, Serialize, FromRow)]
#[allow(missing_docs)]
pub struct OldTransaction {
    pub pid: i32,
    pub application: String,
    pub database_user: String,
    pub state: String,
    /// `None` for a transaction of another role, unless this role has `pg_read_all_stats`.
    pub age_seconds: Option<f64>,
    /// Tells this transaction from the next one of the same session.
    #[serde(skip)]
    virtual_id: String,
    /// Number of transactions that have begun since.
    pub transactions_since: i32,
}

/// The transaction that holds back vacuum the most, if one does.
pub async fn oldest_transaction(db: &PgPool) -> sqlx::Result<Option<OldTransaction>> {
    sqlx::query_as(OLDEST_TRANSACTION).fetch_optional(db).await
}

/// A transaction holds back vacuum by its snapshot, or by its own changes: a session that has
/// written and then idles has no snapshot.
///
/// Every role may see the transaction ids and the locks of other roles, but not their `xact_start` or
/// `state`. Some server processes have no user. A running vacuum blocks no other.
const OLDEST_TRANSACTION: &str = "
SELECT pid, application_name AS application, coalesce(usename::text, backend_type, '') AS database_user,
       coalesce(state, '') AS state, virtualxid AS virtual_id,
       CASE WHEN xact_start IS NOT NULL
            THEN greatest(0, extract(epoch FROM clock_timestamp() - xact_start))::float8
       END AS age_seconds,
       greatest(age(backend_xmin), age(backend_xid)) AS transactions_since
FROM pg_stat_activity JOIN pg_locks USING (pid)
WHERE datname = current_database() AND pid <> pg_backend_pid()
  AND (backend_xmin IS NOT NULL OR backend_xid IS NOT NULL)
  AND virtualxid = virtualtransaction
  AND pid NOT IN (SELECT pid FROM pg_stat_progress_vacuum)
ORDER BY transactions_since DESC, xact_start NULLS FIRST, pid
LIMIT 1";

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    /// `outboxctl status --json` shows a transaction only after a minute, so its own test sees none.
    #[test]
    fn an_old_transaction_keeps_its_json() {
        let transaction = OldTransaction {
            pid: 42,
            application: "psql".into(),
            database_user: "ada".into(),
            state: "active".into(),
            age_seconds: Some(90.0),
            virtual_id: "3/7".into(),
            transactions_since: 5,
        };
        let expected = json!({
            "pid": 42, "application": "psql", "database_user": "ada", "state": "active",
            "age_seconds": 90.0, "transactions_since": 5,
        });
        assert_eq!(json!(transaction), expected);
    }
}
