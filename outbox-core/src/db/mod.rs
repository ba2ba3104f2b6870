//! Tools for PostgreSQL that the outbox, the relay and the consumer share: migrations and the checks
//! before them, timeouts, the classification of errors, the records of restarts and of lost data, and
//! a batcher that lets concurrent calls share one commit.

mod acquire;
pub(crate) mod background_pool;
pub(crate) mod batcher;
pub(crate) mod database_epoch;
mod error_class;
pub(crate) mod incidents;
pub(crate) mod lease;
mod live_connection;
pub(crate) mod migrate;
mod ping;
pub(crate) mod pooler;
pub(crate) mod preflight;
mod refusal;
mod source;
mod timestamp;

use std::io;
use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::postgres::types::PgInterval;
use sqlx::query::Query;
use sqlx::{PgPool, PgTransaction, Postgres};
use tokio::time::timeout;

pub use self::acquire::acquire;
pub use self::error_class::DbErrorClass;
pub(crate) use self::error_class::{is_refusal, is_rollback, is_stale_plan, may_be_lock_timeout};
pub use self::live_connection::{ConnectionFailure, on_live_connection};
pub use self::migrate::{
    check_migrations, ensure_migrated, migrations, run_library_migrations, run_migrations,
};
pub use self::ping::{PING_TIMEOUT, check_released, ping};
pub use self::pooler::IS_DIRECT_SESSION;
pub use self::preflight::preflight;
pub use self::refusal::WriteRefusal;
pub use self::source::{read_source, write_source};
pub(crate) use self::timestamp::Timestamp;

/// How long we wait for the database to reply. This is longer than any `statement_timeout` that we
/// set, so a live server would have answered by now, if only with an error.
const DB_TIMEOUT: Duration = Duration::from_secs(35);

/// How long one statement of a handler or a repairer may run. The limit is below [`DB_TIMEOUT`], so
/// that PostgreSQL ends a statement that hangs before we give up on it.
pub(crate) const STATEMENT_TIMEOUT: Duration = Duration::from_secs(30);

/// Returns SQL that lowers each of these timeouts for the rest of the transaction. A shorter timeout of
/// the application stays.
///
/// We need a `statement_timeout` wherever we give up on the application's SQL, because dropping a
/// future does not stop its statement:
///
/// 1. A handler's statement hangs, so the consumer drops the handler's future and parks the event.
/// 2. The statement runs on, and keeps its locks and its place in the pool.
/// 3. After ten such events, the application's requests get no connection.
pub(crate) fn lower_timeouts_sql(limits: &[(&str, Duration)]) -> String {
    if limits.is_empty() {
        return String::new();
    }
    let lower = |(setting, limit): &(&str, Duration)| {
        let millis = limit.as_millis().max(1);
        // The value 0 means that there is no timeout.
        format!(
            "CASE WHEN current_setting('{setting}')::interval NOT BETWEEN '1ms' AND '{millis}ms'
                  THEN set_config('{setting}', '{millis}', true) END"
        )
    };
    format!(
        "SELECT {}; ",
        Vec::from_iter(limits.iter().map(lower)).join(", ")
    )
}

/// Runs `work`, and fails with an I/O error of the kind `TimedOut` if `work` has not finished after
/// 35 s. Put it around the database work of a background task of your own.
///
/// PostgreSQL's own timeouts do not help on a half-open connection, where the network has dropped
/// the connection without telling this process, so that no reply ever arrives. After a timeout you
/// do not know the outcome: `work` may have committed. Its statement may also still be running, unless
/// your pool has a `statement_timeout`.
pub fn with_db_timeout<T, E: From<sqlx::Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    with_timeout(DB_TIMEOUT, work)
}

/// Like [`with_db_timeout`], but fails after `limit`.
pub async fn with_timeout<T, E: From<sqlx::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(limit, work)
        .await
        .unwrap_or_else(|_elapsed| Err(timeout_error(limit).into()))
}

/// The error that [`with_db_timeout`] returns for a dead connection.
///
/// If you put a time limit of your own on database work, return this error when the limit expires,
/// so that [`DbErrorClass`] treats both limits alike.
pub fn timeout_error(limit: Duration) -> sqlx::Error {
    let text = format!("no response within {limit:?}");
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, text))
}

/// Begins a transaction in which PostgreSQL prefers a plain index scan, for one statement of a
/// background task.
///
/// The transaction turns off two other kinds of scan:
///
/// - A sequential scan. PostgreSQL chooses this scan for an empty table and caches the plan, which
///   would then read the whole table throughout a burst.
/// - A bitmap scan. Once this scan has waited for another transaction, it prepares its whole array
///   of ids again for each changed row. For 10,000 rows that takes 47 s, where an index scan takes
///   less than 1 s.
///
/// Statements on the main path, such as the claim, are SQL functions that carry the same settings.
/// A function needs no `BEGIN` and `COMMIT`, which saves two round trips.
pub(crate) async fn begin_indexed(db: &PgPool) -> sqlx::Result<PgTransaction<'static>> {
    // If this process freezes inside the transaction, the timeout releases its row locks.
    db.begin_with(
        "BEGIN;
         SET LOCAL enable_seqscan = off;
         SET LOCAL enable_bitmapscan = off;
         SET LOCAL jit = off;
         SET LOCAL idle_in_transaction_session_timeout = '5s'",
    )
    .await
}

/// Runs `query` in a transaction of [`begin_indexed`]. Returns the number of changed rows.
pub(crate) async fn execute_indexed(
    db: &PgPool,
    query: Query<'_, Postgres, PgArguments>,
) -> sqlx::Result<usize> {
    let mut tx = begin_indexed(db).await?;
    let result = query.execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(result.rows_affected() as usize)
}

/// Replaces each NUL with U+FFFD, because PostgreSQL cannot store NUL in a text.
pub(crate) fn replace_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Converts a duration to an interval, truncated to microseconds.
pub fn interval(duration: Duration) -> PgInterval {
    PgInterval {
        months: 0,
        days: 0,
        microseconds: i64::try_from(duration.as_micros()).unwrap_or(i64::MAX),
    }
}

/// Collects one field of every row into a vector, which a query can bind as an array. With one array
/// for each column and `unnest`, a single statement writes any number of rows.
///
/// # Examples
///
/// ```
/// let rows = [("apples", 3), ("pears", 5)];
/// assert_eq!(outbox_core::column(&rows, |(_, count)| *count), [3, 5]);
/// ```
pub fn column<'a, R, T>(rows: &'a [R], field: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(field).collect()
}
