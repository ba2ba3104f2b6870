//! Connection pools.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use clap::Args;
use outbox_core::Outbox;
use outbox_core::db::{PING_TIMEOUT, check_released, ping, with_timeout};
use sqlx::postgres::PgPoolOptions;
use sqlx::{PgExecutor, PgPool};

use crate::db::connection::ConnectionSettings;
use crate::start::StartError;
use crate::value::duration;

/// A connection that was idle for this long gets a ping before it is used, because the network may
/// have dropped it. From one order a second on, none is idle that long.
const PING_AFTER: Duration = Duration::from_secs(3);

/// During a failover, a new connection may lead to a read-only server. It is checked for that up to
/// this age.
const NEW_CONNECTION_AGE: Duration = Duration::from_secs(5);

/// The size of the background pool. One connection claims while the other marks.
const BACKGROUND_CONNECTIONS: u32 = 2;

/// What writes and handlers together leave of the shared pool, for reads and the inbox's lookups.
const SPARE_CONNECTIONS: u32 = 2;

/// Planner settings for the pools that run only the library's statements, which are short index
/// lookups. The pool for your requests and handlers keeps the settings of its role.
const LIBRARY_PLANS: [(&str, &str); 2] = [("random_page_cost", "1.1"), ("jit", "off")];

const ACQUIRE_TIMEOUT: Duration = Duration::from_secs(3);

/// The database.
#[derive(Clone, Args)]
#[command(next_help_heading = "Database")]
pub struct DatabaseArgs {
    /// URL of the service's PostgreSQL database, either direct or through a pooler. The tables are
    /// in the first schema of `search_path`.
    #[arg(long, env, hide_env_values = true)]
    pub database_url: String,
    /// Maximum number of database connections of one process. In a service, requests that write may
    /// hold 40% of the connections, and requests that read 20%. So with 20 connections, four GET
    /// requests run at once, apart from routes that extract NoDatabase. Event handlers may hold eight
    /// of 20 connections, and 60% of any further ones.
    #[arg(long, env, default_value_t = 20, value_parser = clap::value_parser!(u32).range(4..=10_000))]
    pub database_pool: u32,
    /// How long a request waits for a lock before it gets 503. Keep it above the 1.5 s for which a
    /// migration can hold a table up.
    #[arg(long, env, default_value = "2s", value_parser = duration)]
    pub database_lock_timeout: Duration,
}

/// Leaves the fields out, because the URL has the password.
impl std::fmt::Debug for DatabaseArgs {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("DatabaseArgs").finish_non_exhaustive()
    }
}

/// The two lazy pools of a service.
#[derive(Debug, Clone)]
pub struct Pools {
    /// For requests and handlers. They share the connections, and `limits` keeps each kind from
    /// taking all.
    pub shared: PgPool,
    /// For the relay and the periodic tasks. sqlx opens a connection whenever none is idle, so in
    /// the large pool their coinciding polls would keep an idle service's connections high.
    pub background: PgPool,
    pub limits: ConnectionLimits,
    /// The database is at its connection limit: see `shrink`.
    pub is_database_full: Arc<AtomicBool>,
    settings: ConnectionSettings,
}

/// Bulkheads: a flood of requests cannot starve the handlers, nor blocked writes the reads. The limits
/// add up to more than the pool, so that handlers can use the connections that requests leave idle.
/// From a pool of ten on, any two kinds together still leave connections to the third.
#[derive(Debug, Clone, Copy)]
pub struct ConnectionLimits {
    pub reads: u32,
    pub writes: u32,
    pub handlers: u32,
}

impl Pools {
    pub fn new(config: &DatabaseArgs, service: &str) -> Result<Self, StartError> {
        let settings = settings(config, service)?;
        let fifth = (config.database_pool / 5).max(1);
        let shared = config.database_pool - BACKGROUND_CONNECTIONS;
        let writes = config.database_pool - 3 * fifth;
        Ok(Self {
            shared: pool(shared, settings.clone()),
            background: pool(BACKGROUND_CONNECTIONS, settings.clone().with(LIBRARY_PLANS)),
            limits: ConnectionLimits {
                reads: fifth,
                writes,
                handlers: (shared - writes)
                    .saturating_sub(SPARE_CONNECTIONS)
                    .max(fifth),
            },
            is_database_full: Arc::default(),
            settings,
        })
    }

    /// Returns true if all connections of the shared pool are in use, and it cannot open another.
    pub(crate) fn is_busy(&self) -> bool {
        let is_at_limit = self.shared.size() >= self.shared.options().get_max_connections()
            || self.is_database_full.load(Ordering::Relaxed);
        self.shared.num_idle() == 0 && is_at_limit
    }

    /// The outbox on the shared pool. Its transactions have the timeouts and the service's own `settings`.
    pub fn outbox(&self, settings: &[(&'static str, &str)]) -> Outbox {
        let timeouts = self.settings.transaction_timeouts();
        let timeouts = timeouts.iter().map(|(name, value)| (*name, value.as_str()));
        Outbox::new(self.shared.clone()).with_settings(timeouts.chain(settings.iter().copied()))
    }
}

/// The pool of a process that only relays. With the connection that listens for wake-ups, it holds
/// at most four.
pub fn relay_pool(config: &DatabaseArgs, service: &str) -> Result<PgPool, StartError> {
    Ok(pool(
        config.database_pool.min(BACKGROUND_CONNECTIONS + 1),
        settings(config, service)?.with(LIBRARY_PLANS),
    ))
}

fn settings(config: &DatabaseArgs, service: &str) -> Result<ConnectionSettings, StartError> {
    Ok(
        ConnectionSettings::new("DATABASE_URL", &config.database_url, service)?
            .with_lock_timeout(config.database_lock_timeout),
    )
}

/// The hooks replace sqlx's check before an acquire and precede its ping after a release, because
/// both lack a timeout.
fn pool(connections: u32, settings: ConnectionSettings) -> PgPool {
    let pool = PgPoolOptions::new()
        .max_connections(connections)
        .acquire_timeout(ACQUIRE_TIMEOUT)
        .test_before_acquire(false)
        .before_acquire(|connection, usage| {
            Box::pin(async move {
                if usage.idle_for >= PING_AFTER {
                    ping(connection).await?;
                }
                Ok(true)
            })
        })
        .after_release(|connection, usage| {
            Box::pin(with_timeout(PING_TIMEOUT, async move {
                check_released(connection).await?;
                Ok(usage.age > NEW_CONNECTION_AGE || is_writable(connection).await?)
            }))
        });
    settings.pool(pool)
}

/// Returns false on a standby.
pub(crate) async fn is_writable(db: impl PgExecutor<'_>) -> Result<bool, sqlx::Error> {
    sqlx::query_scalar("SELECT current_setting('transaction_read_only') = 'off'")
        .fetch_one(db)
        .await
}
