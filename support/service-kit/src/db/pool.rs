//! Connection pools.

use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use outbox_core::timeout_error;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgExecutor, PgPool, Row};
use tokio::time::timeout;

use crate::db::connection::ConnectionSettings;
use crate::start::StartError;
use crate::value::duration;

/// How long an idle connection may take to answer a ping.
const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// A connection that was idle for longer is checked before its next use, which costs a round trip. A client would see the error of
/// a dead connection, so requests check sooner. The other value is that of HikariCP.
const CHECK_REQUESTS_AFTER: Duration = Duration::from_millis(50);
const CHECK_BACKGROUND_AFTER: Duration = Duration::from_millis(500);

/// During a failover, a new connection may lead to a read-only server. It is checked for that up to this age.
const NEW_CONNECTION: Duration = Duration::from_secs(5);

/// A cached plan that was made for a small table would scan it for each event of a burst, until autovacuum has analysed it again.
const PREFER_INDEXES: (&str, &str) = ("enable_seqscan", "off");

/// The database.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Database")]
pub struct DatabaseArgs {
    /// PostgreSQL database of the service, such as postgres://user:password@host/name. Its tables are in the schema
    /// public; add `?options[search_path]=NAME` for another schema.
    #[arg(long, env, hide_env_values = true)]
    pub database_url: String,
    /// Maximum number of pooled connections. A service keeps two fifths of them for requests that write, and a
    /// fifth each for requests that read, for the relay and for the consumers.
    #[arg(long, env, default_value_t = 20, value_parser = clap::value_parser!(u32).range(4..))]
    pub database_pool: u32,
    /// How long a statement waits for a lock. No statement runs longer than 30s.
    #[arg(long, env, default_value = "10s", value_parser = duration)]
    pub database_lock_timeout: Duration,
}

/// The connections of a service, at most `database_pool` in all. The pools connect when a connection is
/// needed, because the database may be unreachable at start. Relay and consumer have their own connections, so that
/// a flood of requests does not stop them. Reads have their own, so that they do not wait for writes that wait
/// for a lock.
#[derive(Debug, Clone)]
pub struct Pools {
    /// For requests that only read: a fifth of them.
    pub reads: PgPool,
    /// For requests that write: two fifths.
    pub writes: PgPool,
    /// For the consumer and everything else that runs by itself: a fifth.
    pub work: PgPool,
    /// For the relay: a fifth, with the options of [`relay_pool`].
    pub relay: PgPool,
}

impl Pools {
    /// Connections to the database of `service`.
    pub fn new(config: &DatabaseArgs, service: &str) -> Result<Self, StartError> {
        let sessions = sessions(config, service)?;
        let fifth = (config.database_pool / 5).max(1);
        Ok(Self {
            reads: request_pool(fifth, sessions.clone()),
            writes: request_pool(config.database_pool - 3 * fifth, sessions.clone().with([PREFER_INDEXES])),
            work: background_pool(fifth, sessions.clone().with([PREFER_INDEXES])),
            relay: background_pool(fifth, for_a_relay(sessions)),
        })
    }
}

/// At most `database_pool` connections for a relay.
pub fn relay_pool(config: &DatabaseArgs, service: &str) -> Result<PgPool, StartError> {
    let sessions = sessions(config, service)?;
    Ok(background_pool(config.database_pool, for_a_relay(sessions)))
}

fn sessions(config: &DatabaseArgs, service: &str) -> Result<ConnectionSettings, StartError> {
    Ok(ConnectionSettings::new("DATABASE_URL", &config.database_url, service)?
        .with_lock_timeout(config.database_lock_timeout))
}

fn for_a_relay(sessions: ConnectionSettings) -> ConnectionSettings {
    sessions.with([
        // If a crash of the database loses a claim or a mark, the relay publishes the event again. The crash
        // loses all later ones too, so that the order holds.
        ("synchronous_commit", "off"),
        // Fail if a policy would hide events.
        ("row_security", "off"),
        PREFER_INDEXES,
        ("enable_bitmapscan", "off"),
    ])
}

/// The hooks of each pool replace sqlx's check before an acquire and precede its ping after a release, because both lack a timeout.
fn pool_options(connections: u32) -> PgPoolOptions {
    PgPoolOptions::new().max_connections(connections).acquire_timeout(Duration::from_secs(3)).test_before_acquire(false)
}

/// It also drops a session that a failover has left on a read-only server.
fn request_pool(connections: u32, sessions: ConnectionSettings) -> PgPool {
    let pool = pool_options(connections)
        .before_acquire(|connection, usage| {
            let is_fresh = usage.idle_for < CHECK_REQUESTS_AFTER;
            Box::pin(async move { Ok(is_fresh || with_ping_timeout(takes_writes(connection)).await?) })
        })
        .after_release(|connection, _| Box::pin(with_ping_timeout(has_no_transaction(connection))));
    sessions.pool(pool)
}

/// Background tasks retry, and no client cancels them. So this pool runs no statement of its own on an established connection.
fn background_pool(connections: u32, sessions: ConnectionSettings) -> PgPool {
    let pool = pool_options(connections)
        .before_acquire(|connection, usage| {
            let is_fresh = usage.idle_for < CHECK_BACKGROUND_AFTER;
            Box::pin(with_ping_timeout(async move { Ok(is_fresh || connection.ping().await.map(|()| true)?) }))
        })
        .after_release(|connection, usage| {
            Box::pin(with_ping_timeout(async move {
                // `flush` completes at once unless a response is outstanding, as after a timeout or a rollback.
                let is_clean =
                    matches!(connection.flush().now_or_never(), Some(Ok(()))) || has_no_transaction(connection).await?;
                Ok(is_clean && (usage.age > NEW_CONNECTION || takes_writes(connection).await?))
            }))
        });
    sessions.pool(pool)
}

/// A transaction whose begin was cancelled may still be open, and would swallow the next statement.
async fn has_no_transaction(connection: &mut PgConnection) -> Result<bool, sqlx::Error> {
    sqlx::raw_sql("SELECT now() = statement_timestamp()").fetch_one(connection).await?.try_get(0)
}

async fn with_ping_timeout(request: impl Future<Output = Result<bool, sqlx::Error>>) -> Result<bool, sqlx::Error> {
    timeout(PING_TIMEOUT, request).await.unwrap_or_else(|_elapsed| Err(timeout_error()))
}

/// Asks the database whether it takes writes in this session. A standby does not.
pub(crate) async fn takes_writes(db: impl PgExecutor<'_>) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT current_setting('transaction_read_only') = 'off'").fetch_one(db).await
}
