//! Takes a connection from a pool, even while the database is at its connection limit.

use std::time::Duration;

use sqlx::pool::PoolConnection;
use sqlx::{PgPool, Postgres};
use tokio::time::{sleep, timeout};

/// How often a waiting caller looks for an idle connection. That is longer than a round trip, or the caller
/// would give up on each connection that the pool pings first.
const RECHECK_INTERVAL: Duration = Duration::from_millis(50);

/// Does the same as `PgPool::acquire`, but while the pool tries to open a new connection, this function
/// also takes any connection that becomes idle. Use it for the reads of your routes. Without it:
///
/// 1. A request needs a connection. The pool has no idle one, so it opens a new one.
/// 2. The database is at its connection limit and refuses. sqlx tries again and again, until its timeout.
/// 3. Other tasks return their connections to the pool, but sqlx does not look at the pool again.
/// 4. The request fails, although connections are idle.
///
/// # Errors
/// Those of `PgPool::acquire`, with the same timeout.
///
/// # Examples
///
/// ```
/// async fn count_orders(db: &sqlx::PgPool) -> sqlx::Result<i64> {
///     let mut connection = outbox_core::acquire(db).await?;
///     sqlx::query_scalar("SELECT count(*) FROM orders").fetch_one(&mut *connection).await
/// }
/// ```
pub async fn acquire(db: &PgPool) -> sqlx::Result<PoolConnection<Postgres>> {
    let attempts = async {
        loop {
            let mut attempt = Box::pin(db.acquire());
            tokio::select! {
                biased;
                connection = &mut attempt => return connection,
                // The attempt goes on until the pool's timeout, and gives its connection to the pool. If
                // we dropped it, a busy pool could never grow.
                () = until_idle(db) => drop(tokio::spawn(attempt)),
            }
        }
    };
    let connection = timeout(db.options().get_acquire_timeout(), attempts).await;
    connection.unwrap_or(Err(sqlx::Error::PoolTimedOut))
}

async fn until_idle(db: &PgPool) {
    loop {
        sleep(RECHECK_INTERVAL).await;
        if db.num_idle() > 0 {
            return;
        }
    }
}
