//! Retention: removes old rows of finished work. It never touches a pending, failed or blocked
//! event.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool};
use tokio::time::Instant;

use crate::config::{RetentionConfig, Table};
use crate::db::{interval, with_db_timeout};
use crate::telemetry::health::Health;
use crate::telemetry::metric;

/// The interval of idle polls and of lag measurements.
const INTERVAL: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of rows that one statement removes: it takes milliseconds, and vacuum keeps up.
pub(crate) const BATCH_SIZE: i64 = 1_000;

/// Deletes old rows in small batches. It skips locked rows, so instances can share a database.
#[derive(Debug)]
pub struct Retention {
    db: PgPool,
    tables: Vec<Table>,
}

impl Retention {
    /// Keeps published events and processed ids as long as `config` says.
    pub fn new(db: PgPool, config: &RetentionConfig) -> Self {
        let published = Table {
            name: "outbox_deliveries",
            since: "published_at",
            delete: DELETE_PUBLISHED,
            age: config.outbox,
        };
        let processed = Table {
            name: "processed_events",
            since: "processed_at",
            delete: DELETE_PROCESSED,
            age: config.inbox,
        };
        Self {
            db,
            tables: vec![published, processed],
        }
    }

    /// Removes the old rows of one more table.
    #[must_use]
    pub fn with_table(mut self, table: Table) -> Self {
        self.tables.push(table);
        self
    }

    /// Measures the lag: for how long the oldest row of each table has been due.
    pub async fn measure(&self) -> sqlx::Result<()> {
        for Table {
            name, since, age, ..
        } in &self.tables
        {
            // The index has the oldest row at its end.
            let lag = format!(
                "SELECT extract(epoch FROM now() - $1::interval - min({since}))::float8 FROM {name}"
            );
            let query = sqlx::query_scalar(AssertSqlSafe(lag))
                .bind(interval(*age))
                .fetch_one(&self.db);
            let lag: Option<f64> = with_db_timeout(query).await?;
            metrics::gauge!(metric::RETENTION_LAG, "table" => *name)
                .set(lag.unwrap_or_default().max(0.0));
        }
        Ok(())
    }

    /// Removes up to one batch from each table. Returns the largest number of rows removed from one
    /// table.
    pub async fn run_once(&self) -> sqlx::Result<u64> {
        let mut largest = 0;
        for table in &self.tables {
            let delete = sqlx::query(table.delete)
                .bind(interval(table.age))
                .bind(BATCH_SIZE)
                .execute(&self.db);
            let removed = with_db_timeout(delete).await?.rows_affected();
            if removed > 0 {
                tracing::debug!(table = table.name, removed, "retention removed old rows");
            }
            largest = largest.max(removed);
        }
        Ok(largest)
    }

    /// Runs until dropped, and reports failures to `health`.
    pub async fn run(self, health: Health) {
        let mut next_measurement = Instant::now();
        loop {
            let removed = self.measure_and_remove(&mut next_measurement).await;
            health.report("retention", &removed);
            match removed {
                Ok(removed) if removed == BATCH_SIZE as u64 => tokio::task::yield_now().await,
                Ok(_) => tokio::time::sleep(INTERVAL).await,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }

    async fn measure_and_remove(&self, next_measurement: &mut Instant) -> sqlx::Result<u64> {
        if *next_measurement <= Instant::now() {
            self.measure().await?;
            *next_measurement = Instant::now() + INTERVAL;
        }
        self.run_once().await
    }
}

/// Removes published events only, each together with its delivery. Records the highest removed
/// sequence, because the relay cannot publish these events again if the stream loses them.
/// Recovered events stay until they are resolved.
pub(crate) const DELETE_PUBLISHED: &str = "
WITH old AS (
    SELECT event_id, stream_sequence FROM outbox_deliveries
    WHERE published_at < now() - $1::interval
      AND NOT EXISTS (
          SELECT FROM recovered_events recovered
          WHERE recovered.event_id = outbox_deliveries.event_id AND resolved_at IS NULL
      )
    ORDER BY published_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
), deliveries AS (
    DELETE FROM outbox_deliveries USING old WHERE outbox_deliveries.event_id = old.event_id
), recovered AS (
    DELETE FROM recovered_events USING old WHERE recovered_events.event_id = old.event_id
), watermark AS (
    UPDATE outbox_retention_watermark SET stream_sequence = latest.stream_sequence
    FROM (SELECT max(stream_sequence) AS stream_sequence FROM old) latest
    WHERE outbox_retention_watermark.stream_sequence < latest.stream_sequence
)
DELETE FROM outbox_events USING old WHERE outbox_events.event_id = old.event_id";

/// The reconciler needs the rows after a subscription's last checkpoint. If a service was stopped for
/// longer than both retentions, only these rows show that it had consumed its last messages before
/// they expired. See `MISSED` in `recovery`, which also has the ten minutes.
///
/// A timeout needs no row of `inbox_sequences` to catch a late duplicate, because its handler runs
/// only in the transaction that deletes the timeout from `inbox_timeouts`.
const DELETE_PROCESSED: &str = "
WITH old AS (
    SELECT consumer, event_id, source, aggregate_type, aggregate_id FROM processed_events event
    WHERE processed_at < now() - $1::interval
      AND (
          SELECT event.stream_sequence > sequence AND event.processed_at >= recorded_at - interval '10 minutes'
                 AND reader IN (SELECT consumer FROM inbox_subscriptions)
          FROM stream_checkpoints WHERE reader = event.consumer
          ORDER BY stream DESC, sequence DESC
          LIMIT 1
      ) IS NOT TRUE
    ORDER BY processed_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
), timeouts AS (
    DELETE FROM inbox_sequences stored USING old
    WHERE (old.consumer, old.source) = ('timeouts', 'timeouts')
      AND (stored.consumer, stored.source, stored.aggregate_type, stored.aggregate_id)
        = (old.consumer, old.source, old.aggregate_type, old.aggregate_id)
)
DELETE FROM processed_events USING old
WHERE processed_events.consumer = old.consumer AND processed_events.event_id = old.event_id";
