//! Connection pools.

use std::time::Duration;

use clap::Args;
use futures::FutureExt;
use outbox_core::timeout_error;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgConnection, PgExecutor, PgPool};
use tokio::time::timeout;

use crate::db::connection::ConnectionSettings;
use crate::start::StartError;
use crate::value::duration;

const PING_TIMEOUT: Duration = Duration::from_secs(1);

/// Idle time after which a connection is checked. Requests check sooner, because clients would see the error.
const CHECK_REQUESTS_AFTER: Duration = Duration::from_millis(50);
const CHECK_BACKGROUND_AFTER: Duration = Duration::from_millis(500);

/// During a failover, a new connection may lead to a read-only server. It is checked for that up to this age.
const NEW_CONNECTION_AGE: Duration = Duration::from_secs(5);

/// A cached plan that was made for a small table would scan it for each event of a burst, until autovacuum has analysed it again.
const PREFER_INDEXES: (&str, &str) = ("enable_seqscan", "off");

/// The database.
#[derive(Debug, Clone, Args)]
#[command(next_help_heading = "Database")]
pub struct DatabaseArgs {
    /// PostgreSQL URL. The tables are in the first schema of `search_path`.
    #[arg(long, env, hide_env_values = true)]
    pub database_url: String,
    /// Maximum connections: 40% for writes, 20% each for reads, relay and consumers.
    #[arg(long, env, default_value_t = 20, value_parser = clap::value_parser!(u32).range(4..))]
    pub database_pool: u32,
    /// Lock timeout of a statement.
    #[arg(long, env, default_value = "10s", value_parser = duration)]
    pub database_lock_timeout: Duration,
}

/// Separate lazy pools (bulkheads): a flood of requests cannot starve relay and consumers, nor blocked writes the reads.
#[derive(Debug, Clone)]
pub struct Pools {
    pub reads: PgPool,
    pub writes: PgPool,
    pub background: PgPool,
    pub relay: PgPool,
}

impl Pools {
    pub fn new(config: &DatabaseArgs, service: &str) -> Result<Self, StartError> {
        let settings = settings(config, service)?;
        let fifth = (config.database_pool / 5).max(1);
        Ok(Self {
            reads: request_pool(fifth, settings.clone()),
            writes: request_pool(config.database_pool - 3 * fifth, settings.clone().with([PREFER_INDEXES])),
            background: background_pool(fifth, settings.clone().with([PREFER_INDEXES])),
            relay: background_pool(fifth, with_relay_settings(settings)),
        })
    }
}

/// At most `database_pool` connections for a relay.
pub fn relay_pool(config: &DatabaseArgs, service: &str) -> Result<PgPool, StartError> {
    let settings = settings(config, service)?;
    Ok(background_pool(config.database_pool, with_relay_settings(settings)))
}

fn settings(config: &DatabaseArgs, service: &str) -> Result<ConnectionSettings, StartError> {
    Ok(ConnectionSettings::new("DATABASE_URL", &config.database_url, service)?
        .with_lock_timeout(config.database_lock_timeout))
}

fn with_relay_settings(settings: ConnectionSettings) -> ConnectionSettings {
    settings.with([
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
fn request_pool(connections: u32, settings: ConnectionSettings) -> PgPool {
    let pool = pool_options(connections)
        .before_acquire(|connection, usage| {
            let is_fresh = usage.idle_for < CHECK_REQUESTS_AFTER;
            Box::pin(async move { Ok(is_fresh || with_ping_timeout(is_writable(connection)).await?) })
        })
        .after_release(|connection, _| Box::pin(with_ping_timeout(ping(connection))));
    settings.pool(pool)
}

/// Background tasks retry, and no client cancels them. So this pool runs no statement of its own on an established connection.
fn background_pool(connections: u32, settings: ConnectionSettings) -> PgPool {
    let pool = pool_options(connections)
        .before_acquire(|connection, usage| {
            let is_fresh = usage.idle_for < CHECK_BACKGROUND_AFTER;
            Box::pin(with_ping_timeout(async move { Ok(is_fresh || ping(connection).await?) }))
        })
        .after_release(|connection, usage| {
            Box::pin(with_ping_timeout(async move {
                // `flush` completes at once unless a response is outstanding, as after a timeout or a rollback.
                let is_clean = matches!(connection.flush().now_or_never(), Some(Ok(()))) || ping(connection).await?;
                Ok(is_clean && (usage.age > NEW_CONNECTION_AGE || is_writable(connection).await?))
            }))
        });
    settings.pool(pool)
}

async fn ping(connection: &mut PgConnection) -> sqlx::Result<bool> {
    connection.ping().await.map(|()| true)
}

async fn with_ping_timeout(request: impl Future<Output = Result<bool, sqlx::Error>>) -> Result<bool, sqlx::Error> {
    timeout(PING_TIMEOUT, request).await.unwrap_or_else(|_elapsed| Err(timeout_error()))
}

/// Returns false on a standby.
pub(crate) async fn is_writable(db: impl PgExecutor<'_>) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT current_setting('transaction_read_only') = 'off'").fetch_one(db).await
}
