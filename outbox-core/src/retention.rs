//! Retention deletes the old rows of finished work, so that the outbox and the inbox do not grow
//! for ever.
//!
//! By default, a published event leaves the outbox after 14 days, and a row of `processed_events`
//! is deleted after 22 days. A duplicate that arrives even later is still caught, because its
//! sequence is not above the aggregate's `last_sequence` in `inbox_sequences`.
//!
//! An event that is pending, failed or blocked is never deleted, however old it is.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool};

use crate::config::{RetentionConfig, Table};
use crate::db::{interval, with_db_timeout};
use crate::telemetry::health::Health;
use crate::telemetry::metric;

/// How long retention waits when nothing is left to delete.
const INTERVAL: Duration = Duration::from_secs(60);

const RETRY_DELAY: Duration = Duration::from_secs(5);

/// Maximum number of rows that one statement deletes. A batch of this size takes milliseconds, and
/// lets vacuum keep up.
pub const BATCH_SIZE: i64 = 1_000;

/// How many rows retention deletes from one table before the next table gets its turn.
const ROWS_PER_TURN: u64 = 100 * BATCH_SIZE as u64;

/// Deletes old rows in small batches. The statements skip locked rows, so any number of instances
/// can run retention on one database.
///
/// The statements have only the pool's `statement_timeout`, so give the pool one. Otherwise, if a
/// `DELETE` hangs on a table of yours, for example in a trigger, retention sends another one every
/// 40 seconds, and each keeps a connection.
#[derive(Debug)]
pub struct Retention {
    db: PgPool,
    tables: Vec<Table>,
}

impl Retention {
    /// Creates the retention of the library's own tables, which keeps published events and the ids
    /// of processed events for as long as `config` says.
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

    /// Adds a table of your own, whose old rows are deleted too.
    #[must_use]
    pub fn with_table(mut self, table: Table) -> Self {
        self.tables.push(table);
        self
    }

    /// Updates the metric of each table's *lag*: for how many seconds the oldest row has been due
    /// for deletion. For example, if rows stay 14 days and the oldest row is 15 days old, the lag
    /// is one day.
    pub async fn measure(&self) -> sqlx::Result<()> {
        let mut result = Ok(());
        for Table {
            name, since, age, ..
        } in &self.tables
        {
            // This is cheap on a large table, because `min` reads only one end of the index.
            let lag = format!(
                "SELECT greatest(extract(epoch FROM now() - $1::interval - min({since})), 0)::float8 FROM {name}"
            );
            let query = sqlx::query_scalar::<_, f64>(AssertSqlSafe(lag)).bind(interval(*age));
            match with_db_timeout(query.fetch_one(&self.db)).await {
                Ok(lag) => metrics::gauge!(metric::RETENTION_LAG, "table" => *name).set(lag),
                Err(error) => result = Err(error),
            }
        }
        result
    }

    /// Gives each table one turn, and returns the largest number of rows deleted from any of them.
    ///
    /// A table that fails, for example because a foreign key points to one of its rows, does not
    /// hold the others up. Its error is returned at the end.
    pub async fn run_once(&self) -> sqlx::Result<u64> {
        let mut turns = Vec::new();
        for table in &self.tables {
            turns.push(self.clean(table).await);
        }
        let mut turns = turns.into_iter();
        turns.try_fold(0, |largest, removed| Ok(largest.max(removed?)))
    }

    async fn clean(&self, table: &Table) -> sqlx::Result<u64> {
        let mut total = 0;
        loop {
            let delete = sqlx::query(table.delete)
                .bind(interval(table.age))
                .bind(BATCH_SIZE)
                .execute(&self.db);
            let removed = with_db_timeout(delete).await?.rows_affected();
            if removed > 0 {
                tracing::debug!(table = table.name, removed, "retention removed old rows");
            }
            total += removed;
            if removed < BATCH_SIZE as u64 || total >= ROWS_PER_TURN {
                return Ok(total);
            }
        }
    }

    /// Deletes old rows until the future is dropped. A failure is reported to `health` and retried.
    pub async fn run(self, health: Health) {
        loop {
            let measured = self.measure().await;
            let removed = measured.and(self.run_once().await);
            health.report("retention", &removed);
            match removed {
                Ok(ROWS_PER_TURN..) => {}
                Ok(_) => tokio::time::sleep(INTERVAL).await,
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    }
}

/// Deletes old published events, each together with its delivery.
///
/// The statement records the highest deleted stream sequence in `outbox_retention_watermark`. If
/// the stream later loses messages up to that sequence, the reconciler must know that the relay
/// cannot publish those events again.
///
/// A *recovered* event is an event that a restore of the database lost, and that was copied back
/// from the stream. Such an event stays until it is resolved, because until then the business rows
/// lack its change.
///
/// An aggregate whose events 8 and 9 are deleted may never have had events 1 to 7, so a consumer may
/// still have both parked. If `append_next` then began at 1, those old changes would take effect after
/// seven newer ones. So `counters` keeps the highest sequence, unless event 1 is deleted with it.
pub const DELETE_PUBLISHED: &str = "
WITH old AS (
    SELECT event_id, stream_sequence, aggregate_type, aggregate_id, aggregate_sequence FROM outbox_deliveries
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
), counters AS (
    INSERT INTO outbox_sequences AS stored
    SELECT aggregate_type, aggregate_id, max(aggregate_sequence) FROM old
    GROUP BY aggregate_type, aggregate_id
    -- A counter that is ahead is left out, so that retention does not wait for an `append_next`.
    HAVING min(aggregate_sequence) > 1 AND max(aggregate_sequence) > coalesce((
        SELECT last_sequence FROM outbox_sequences WHERE (aggregate_type, aggregate_id) = (old.aggregate_type, old.aggregate_id)
    ), 0)
    ORDER BY aggregate_type, aggregate_id
    ON CONFLICT (aggregate_type, aggregate_id) DO UPDATE
    SET last_sequence = greatest(stored.last_sequence, excluded.last_sequence)
), watermark AS (
    UPDATE outbox_retention_watermark SET stream_sequence = latest.stream_sequence
    FROM (SELECT max(stream_sequence) AS stream_sequence FROM old) latest
    WHERE outbox_retention_watermark.stream_sequence < latest.stream_sequence
)
DELETE FROM outbox_events USING old WHERE outbox_events.event_id = old.event_id";

/// Deletes old rows of `processed_events`.
///
/// The rows after a subscription's last checkpoint stay, because the reconciler needs them. Suppose
/// that a service is stopped for longer than both the stream and the inbox keep their data. Only
/// these rows then show that the service had consumed its last messages before the messages
/// expired. The reconciler's query is `MISSED` in `recovery`, which uses the same margin of ten
/// minutes.
///
/// Retention keeps the rows of `inbox_sequences`, because they catch late duplicates. Only the rows
/// of timeouts are deleted here. A duplicate of a timeout cannot take effect, because the handler
/// runs only in the transaction that deletes the timeout from `inbox_timeouts`.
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
