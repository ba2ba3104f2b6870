//! Prepares values for the parameters of a statement.

use std::time::Duration;

use sqlx::postgres::types::PgInterval;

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
