//! Begins a transaction, even while the database is at its connection limit.
//!
//! Without this module:
//!
//! 1. A request needs a connection. The pool has no idle connection, so it opens a new one.
//! 2. The database is at its limit and refuses. sqlx tries again and again, until its timeout.
//! 3. Other tasks return their connections to the pool, but sqlx does not look at the pool again.
//! 4. The request fails, although connections are idle.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool, PgTransaction, SqlSafeStr};
use tokio::time::sleep;

/// How often a waiting caller looks for an idle connection. The interval is longer than opening a
/// connection usually takes, because otherwise the caller would abandon the new connection, and the
/// pool could not grow.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Like `PgPool::begin_with`, but while the pool tries to open a new connection, this function also
/// takes any connection that becomes idle.
pub(crate) async fn begin_with(db: &PgPool, sql: String) -> sqlx::Result<PgTransaction<'static>> {
    let idle = async {
        loop {
            sleep(RECHECK_INTERVAL).await;
            if let Some(connection) = db.try_acquire() {
                return connection;
            }
        }
    };
    let connection = tokio::select! {
        biased;
        connection = db.acquire() => connection?,
        connection = idle => connection,
    };
    PgTransaction::begin(connection, Some(AssertSqlSafe(sql).into_sql_str())).await
}
