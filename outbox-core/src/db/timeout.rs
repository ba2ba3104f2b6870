//! Time limits on the work of the database.

use std::io;
use std::time::Duration;

use tokio::time::timeout;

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
/// so that [`DbErrorClass`](super::DbErrorClass) treats both limits alike.
pub fn timeout_error(limit: Duration) -> sqlx::Error {
    let text = format!("no response within {limit:?}");
    sqlx::Error::Io(io::Error::new(io::ErrorKind::TimedOut, text))
}
