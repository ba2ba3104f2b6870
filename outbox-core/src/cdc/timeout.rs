//! The timeout of the follower's statements.
//!
//! The follower reads no WAL while it waits for a statement. With the usual timeout of 35 s, a
//! restart of PostgreSQL behind a pooler would become a long outage:
//!
//! 1. PostgreSQL begins to shut down. It refuses connections, and waits until each reader has
//!    confirmed all WAL.
//! 2. The pooler queues the follower's statement until PostgreSQL is back.
//! 3. The follower confirms nothing, so PostgreSQL does not come back.

use std::time::Duration;

use crate::db::with_timeout;

/// A short timeout is safe, because polling publishes any event that the follower gives up on.
const FOLLOWER_TIMEOUT: Duration = Duration::from_secs(5);

/// Like [`with_db_timeout`](crate::db::with_db_timeout), for statements while a slot is open.
pub(super) async fn with_follower_timeout<T>(
    work: impl Future<Output = sqlx::Result<T>>,
) -> sqlx::Result<T> {
    with_timeout(FOLLOWER_TIMEOUT, work).await
}
