//! Gets past the connections that the database has closed.
//!
//! When PostgreSQL restarts or ends its sessions, the pool still holds the old connections, and each
//! of them fails once. Without this module, a pool of ten connections would fail ten requests
//! although the database is up again. A ping before every use would prevent that too, but would
//! cost each request a round trip.

use sqlx::PgPool;

use super::DbErrorClass;

/// An error that can tell whether the server had closed the connection.
pub trait ConnectionFailure {
    /// Returns true if another connection of the same pool may work.
    fn is_closed_connection(&self) -> bool;
}

impl ConnectionFailure for sqlx::Error {
    fn is_closed_connection(&self) -> bool {
        DbErrorClass::is_closed_connection(self)
    }
}

impl ConnectionFailure for Box<dyn std::error::Error + Send + Sync> {
    fn is_closed_connection(&self) -> bool {
        DbErrorClass::is_closed_connection(&**self)
    }
}

/// Runs `work`, and runs it again if it has met a closed connection of `db`. So `work` must be safe
/// to repeat, as a read or a `BEGIN` is.
///
/// # Errors
/// Any other error of `work`. If `work` meets more closed connections than the pool held at the
/// start, then new connections fail too, and you get the last of those errors.
pub async fn on_live_connection<T, E, F>(db: &PgPool, mut work: impl FnMut() -> F) -> Result<T, E>
where
    E: ConnectionFailure,
    F: Future<Output = Result<T, E>>,
{
    // Counting only the idle connections would miss a closed one that is still on its way back to
    // the pool.
    let mut retries = db.size();
    loop {
        match work().await {
            Err(error) if error.is_closed_connection() && retries > 0 => retries -= 1,
            result => return result,
        }
    }
}
