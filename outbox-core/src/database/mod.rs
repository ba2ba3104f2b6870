//! The database: its migrations, a limit for every wait, and work that outlives its session.

mod clock;
mod fault;
mod session;

use std::error::Error;
use std::io;
use std::time::Duration;

use sqlx::postgres::types::PgInterval;
use sqlx::{Connection, PgTransaction};
use tokio::time::timeout;

pub use self::clock::DatabaseClock;
pub use self::fault::Fault;
pub(crate) use self::session::SecondTry;
pub use self::session::{is_outgrown, renew_sessions};

/// Longer than any `statement_timeout` that we set: if no reply has arrived by now, the connection is dead.
const ANSWERS_WITHIN: Duration = Duration::from_secs(35);

/// Gives up work on the database if no reply arrives, because a network or a host can fail without a word.
/// The database may then have done the work or not.
///
/// # Errors
/// The errors of `work`, and [`timeout_error`] if no reply arrived.
pub async fn with_db_timeout<T, E: From<sqlx::Error>>(work: impl Future<Output = Result<T, E>>) -> Result<T, E> {
    timeout(ANSWERS_WITHIN, work).await.unwrap_or_else(|_elapsed| Err(timeout_error().into()))
}

/// Does one unit of work on the database: a statement, or a transaction with its commit. If it fails for a reason that
/// may lie in the session, repeats it once on a fresh session, because a migration or a changed right makes old
/// sessions fail.
///
/// The pool must drop the sessions that [`is_outgrown`] names.
///
/// # Errors
/// The errors of `work`, and [`timeout_error`] if no reply arrived.
pub async fn with_second_try<T, E, F>(mut work: impl FnMut() -> F) -> Result<T, E>
where
    F: Future<Output = Result<T, E>>,
    E: Error + From<sqlx::Error> + 'static,
{
    let mut second_try = SecondTry::default();
    loop {
        match with_db_timeout(work()).await {
            Err(error) if second_try.is_due(Fault::of(&error)) => {}
            done => return done,
        }
    }
}

/// Fails if the transaction has ended although its owner still uses it. sqlx 0.9.0 rolls it back if a nested transaction fails
/// to begin or is cancelled at that moment, and each later statement commits by itself.
pub(crate) fn check_open(tx: &PgTransaction<'_>) -> Result<(), sqlx::Error> {
    if tx.is_in_transaction() {
        return Ok(());
    }
    Err(sqlx::Error::Encode("a nested transaction did not begin, which has ended the outer one".into()))
}

/// The error of [`with_db_timeout`] for a dead connection.
pub fn timeout_error() -> sqlx::Error {
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, "no answer"))
}

/// This text as PostgreSQL can store it: without NUL.
pub(crate) fn replace_nul(text: &str) -> String {
    text.replace('\0', "\u{fffd}")
}

/// A duration as a parameter of a statement. PostgreSQL has no nanoseconds: it cuts them off.
pub fn interval(duration: Duration) -> PgInterval {
    PgInterval { months: 0, days: 0, microseconds: i64::try_from(duration.as_micros()).unwrap_or(i64::MAX) }
}

/// One column of `rows`, to bind as an array.
pub(crate) fn column<'a, R, T>(rows: &'a [R], field: impl Fn(&'a R) -> T) -> Vec<T> {
    rows.iter().map(field).collect()
}

/// The migrations of the outbox and inbox tables. sqlx records them in a table of their own, so that a service's
/// migrations can have the same numbers.
pub fn migrations() -> sqlx::migrate::Migrator {
    let mut migrator = sqlx::migrate!("./migrations");
    migrator.dangerous_set_table_name("_outbox_migrations");
    // A newer release may have migrated the database. Migrations are additive, so this release runs on.
    migrator.set_ignore_missing(true);
    migrator
}
