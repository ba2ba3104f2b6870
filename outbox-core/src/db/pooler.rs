//! Connection poolers, such as PgBouncer.
//!
//! In transaction mode, a pooler gives each transaction any of its sessions. The library therefore
//! keeps nothing in a session. It needs one thing from the pooler: that a prepared statement
//! follows its client from session to session.

use std::time::Duration;

use sqlx::postgres::PgDatabaseError;
use sqlx::{AssertSqlSafe, ConnectOptions, Connection, PgConnection, PgExecutor, PgPool, Row};
use tokio::time::timeout;
use uuid::Uuid;

/// An SQL condition that is true on a direct connection, and false behind a pooler. Put it in the
/// `WHERE` clause of a statement that changes the session, because a pooler would pass the changed
/// session on to other clients.
///
/// sqlx sends a time zone when it connects, and PostgreSQL remembers where each setting came from.
/// A pooler has opened the session earlier, and passes the time zone on with `SET`, or not at all.
pub const IS_DIRECT_SESSION: &str =
    "(SELECT source = 'client' FROM pg_settings WHERE name = 'TimeZone')";

/// A pooler with a single session cannot serve both connections of the test at once.
const TEST_TIMEOUT: Duration = Duration::from_secs(3);

/// One round is not enough. If a third client releases a session in the middle of the round, the
/// statement can get the same session every time, and a pooler without support would pass.
const TEST_ROUNDS: usize = 3;

pub const UNSUPPORTED_POOLER: &str = "the pooler loses prepared statements or refuses transactions: use \
    PgBouncer 1.21 or newer with max_prepared_statements above 0 in transaction mode, or use session mode";

/// Returns false behind a pooler in any mode.
pub(crate) async fn is_direct(db: impl PgExecutor<'_>) -> sqlx::Result<bool> {
    sqlx::raw_sql(AssertSqlSafe(format!("SELECT {IS_DIRECT_SESSION}")))
        .fetch_one(db)
        .await?
        .try_get(0)
}

/// Returns false if `db` leads to a pooler that the library cannot use.
///
/// sqlx numbers the statements of each connection from 1. Through such a pooler, one client's
/// statement 1 is missing in the next session, or is another client's statement 1, which then
/// returns false results.
pub async fn is_supported(db: &PgPool) -> sqlx::Result<bool> {
    // The pool reports every failure to connect as a timeout, so a connection of our own goes
    // first. It runs no statement, because only the pool's sessions replace the role's timeouts.
    let options = db.connect_options();
    let _ = options.connect().await?.close().await;
    if is_direct(db).await? {
        return Ok(true);
    }
    let mut client = options.connect().await?;
    let mut other = options.connect().await?;
    let test = statement_follows_client(&mut client, &mut other);
    match timeout(TEST_TIMEOUT, test).await {
        Err(_elapsed) => Ok(true),
        Ok(Err(error)) if shows_lack_of_support(&error) => Ok(false),
        Ok(result) => result,
    }
}

fn shows_lack_of_support(error: &sqlx::Error) -> bool {
    let Some(error) = error
        .as_database_error()
        .and_then(|error| error.try_downcast_ref::<PgDatabaseError>())
    else {
        return false;
    };
    match error.code() {
        // No such statement; the statement exists already.
        "26000" | "42P05" => true,
        // From PostgreSQL, which names a routine, this means that the statement has other
        // parameters. But PgBouncer gives this code to all its own errors, also while the database
        // restarts, and a service must not exit over that.
        "08P01" => error.routine().is_some() || error.message().contains("statement pooling mode"),
        _ => false,
    }
}

/// Prepares a statement in one session, and then runs the statement in another.
///
/// Each run has a transaction. Outside of one, sqlx would hide the fault that we are looking for,
/// by silently preparing a missing statement again.
async fn statement_follows_client(
    client: &mut PgConnection,
    other: &mut PgConnection,
) -> sqlx::Result<bool> {
    let token = Uuid::now_v7().to_string();
    let statement = || sqlx::query_scalar::<_, String>(AssertSqlSafe(format!("SELECT '{token}'")));
    for _ in 0..TEST_ROUNDS {
        let mut tx = client.begin().await?;
        let first = statement().fetch_one(&mut *tx).await?;
        tx.rollback().await?;

        // A pooler usually hands out the session that was released last, so `other` takes ours.
        let occupied = other.begin().await?;
        let mut tx = client.begin().await?;
        let second = statement().fetch_one(&mut *tx).await?;
        // A pooler with round robin gives our next round the session that is released first.
        occupied.rollback().await?;
        tx.rollback().await?;
        if first != token || second != token {
            return Ok(false);
        }
    }
    Ok(true)
}
