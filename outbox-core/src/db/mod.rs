//! PostgreSQL: migrations, the checks before them, timeouts, error classes and group commit.

pub(crate) mod batcher;
pub(crate) mod begin;
mod error_class;
pub(crate) mod migrate;
pub(crate) mod pooler;
pub(crate) mod preflight;
mod source;
mod timestamp;

use std::io;
use std::time::Duration;

use sqlx::postgres::PgArguments;
use sqlx::postgres::types::PgInterval;
use sqlx::query::Query;
use sqlx::{PgPool, PgTransaction, Postgres};
use tokio::time::timeout;

pub use self::batcher::Batcher;
pub use self::error_class::DbErrorClass;
pub(crate) use self::error_class::is_stale_plan;
pub use self::migrate::{check_migrations, ensure_migrated, migrations, run_migrations};
pub use self::pooler::IS_DIRECT_SESSION;
pub use self::preflight::preflight;
pub use self::source::{read_source, write_source};
pub(crate) use self::timestamp::Timestamp;

/// Longer than any `statement_timeout` that we set: if no reply has arrived by now, the connection
/// is dead.
const DB_TIMEOUT: Duration = Duration::from_secs(35);

/// Fails with [`timeout_error`] if `work` takes 35 s, because a connection can be half-open. The
/// work may have committed.
pub fn with_db_timeout<T, E: From<sqlx::Error>>(
    work: impl Future<Output = Result<T, E>>,
) -> impl Future<Output = Result<T, E>> {
    with_timeout(DB_TIMEOUT, work)
}

/// Like [`with_db_timeout`], with another limit.
pub(crate) async fn with_timeout<T, E: From<sqlx::Error>>(
    limit: Duration,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, E> {
    timeout(limit, work)
        .await
        .unwrap_or_else(|_elapsed| Err(timeout_error().into()))
}

/// The error that [`with_db_timeout`] returns for a dead connection.
///
/// If you put a time limit of your own on database work, return this error when the limit expires,
/// so that [`DbErrorClass`] treats both limits alike.
pub fn timeout_error() -> sqlx::Error {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "no response"))
}

/// Begins a transaction for one statement of a background task, which must use an index.
///
/// A plan that PostgreSQL has cached for an empty table would scan that table throughout a burst.
/// And if a bitmap scan has waited for another transaction, it prepares its whole array of ids again
/// for each changed row: 47 s for 10,000 rows, where an index scan takes less than 1 s.
///
/// Statements on the main path are SQL functions with the same settings instead, which saves two
/// round trips.
pub(crate) async fn begin_indexed(db: &PgPool) -> sqlx::Result<PgTransaction<'static>> {
    // The timeout releases the row locks of a frozen process.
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

/// Replaces NUL, which PostgreSQL cannot store.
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

/// One column of `rows`, to bind as an array.
pub(crate) fn column<'a, R, T>(rows: &'a [R], field: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(field).collect()
}
