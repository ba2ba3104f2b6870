//! Begins a transaction, also while the database is at its connection limit.
//!
//! A pool without an idle connection opens another one. If the database refuses it, sqlx repeats
//! that until its timeout, and does not notice that other tasks have returned theirs meanwhile. The
//! request would fail beside idle connections.

use std::time::Duration;

use sqlx::{AssertSqlSafe, PgPool, PgTransaction, SqlSafeStr};
use tokio::time::sleep;

/// Longer than a new connection usually takes, so that the pool can still grow.
const RECHECK_INTERVAL: Duration = Duration::from_millis(250);

/// Like `PgPool::begin_with`, but takes a connection that becomes idle while it waits for a new
/// one.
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
