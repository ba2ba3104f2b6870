//! Helpers for statements: timeouts, parameters and error classes.

mod error_class;

use std::io;
use std::time::Duration;

use sqlx::postgres::types::PgInterval;
use tokio::time::timeout;

pub use self::error_class::DbErrorClass;
pub(crate) use self::error_class::is_stale_plan;

/// Longer than any `statement_timeout` that we set: if no reply has arrived by now, the connection is dead.
const DB_TIMEOUT: Duration = Duration::from_secs(35);

/// Fails with [`timeout_error`] if `work` takes 35 s, because a connection can be half-open. The work may have committed.
pub async fn with_db_timeout<T, E: From<sqlx::Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    timeout(DB_TIMEOUT, work).await.unwrap_or_else(|_elapsed| Err(timeout_error().into()))
}

/// The error of [`with_db_timeout`] for a dead connection.
pub fn timeout_error() -> sqlx::Error {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "no response"))
}

/// Replaces NUL, which PostgreSQL cannot store.
pub(crate) fn replace_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// Converts a duration to an interval, truncated to microseconds.
pub fn interval(duration: Duration) -> PgInterval {
    PgInterval { months: 0, days: 0, microseconds: i64::try_from(duration.as_micros()).unwrap_or(i64::MAX) }
}

/// One column of `rows`, to bind as an array.
pub(crate) fn column<'a, R, T>(rows: &'a [R], field: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(field).collect()
}
