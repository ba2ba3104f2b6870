//! Closes the connections that a service no longer needs, and notices when the database is full.
//!
//! sqlx does neither. Its pool hands connections out in turn, so one poll a second keeps all of them from
//! reaching its `idle_timeout`. And if the database refuses a new connection, the pool tries again until
//! its timeout, and does not report the refusal.

use std::sync::atomic::Ordering;
use std::time::Duration;

use outbox_core::telemetry::error_chain;
use sqlx::{ConnectOptions, Connection, PgPool};
use tokio::time::{Instant, sleep, timeout};

use crate::db::pool::Pools;

const SAMPLE_INTERVAL: Duration = Duration::from_millis(50);

/// A connection is closed if the pool did not need it for this long.
const WINDOW: Duration = Duration::from_secs(5);

/// sqlx returns a connection in the background, so even one task needs two.
const MIN_CONNECTIONS: u32 = 2;

/// The minimum time between two probes, and the timeout of one.
const PROBE_INTERVAL: Duration = Duration::from_millis(500);

/// How long after a refusal the database counts as full.
const FULL_PERIOD: Duration = Duration::from_secs(10);

const TOO_MANY_CONNECTIONS: &str = "53300";

/// Shrinks the shared pool until it is dropped.
pub(crate) async fn shrink_loop(pools: Pools) {
    let mut shrinker = Shrinker::new(pools);
    loop {
        sleep(SAMPLE_INTERVAL).await;
        shrinker.run_once().await;
    }
}

struct Shrinker {
    pools: Pools,
    /// The size of both pools at the last sample. It includes connections that are still being
    /// opened.
    size: u32,
    has_grown: bool,
    probed_at: Instant,
    full_until: Instant,
    /// The lowest number of idle connections since `window_start`.
    min_idle: usize,
    window_start: Instant,
}

impl Shrinker {
    fn new(pools: Pools) -> Self {
        let now = Instant::now();
        Self {
            pools,
            size: 0,
            has_grown: false,
            probed_at: now,
            full_until: now,
            min_idle: 0,
            window_start: now,
        }
    }

    async fn run_once(&mut self) {
        self.probe_after_growth().await;
        self.min_idle = self.min_idle.min(self.pools.shared.num_idle());
        let is_full = Instant::now() < self.full_until;
        self.pools
            .is_database_full
            .store(is_full, Ordering::Relaxed);
        if self.window_start.elapsed() >= WINDOW {
            // One stays as a spare.
            close(&self.pools.shared, self.min_idle.saturating_sub(1)).await;
            self.min_idle = usize::MAX;
            self.window_start = Instant::now();
        }
    }

    /// Opens a connection outside the pools, because only that shows why the database refuses one.
    async fn probe_after_growth(&mut self) {
        let size = self.pools.shared.size() + self.pools.background.size();
        self.has_grown |= size > self.size && self.pools.shared.size() > MIN_CONNECTIONS;
        self.size = size;
        if !self.has_grown || self.probed_at.elapsed() < PROBE_INTERVAL {
            return;
        }
        self.has_grown = false;
        let probe = async {
            self.pools
                .shared
                .connect_options()
                .connect()
                .await?
                .close()
                .await
        };
        if let Ok(Err(error)) = timeout(PROBE_INTERVAL, probe).await
            && error
                .as_database_error()
                .is_some_and(|error| error.code().as_deref() == Some(TOO_MANY_CONNECTIONS))
        {
            if self.full_until < Instant::now() {
                tracing::warn!(
                    error = error_chain(&error),
                    "the database has too many connections, so the service runs more slowly: lower DATABASE_POOL"
                );
            }
            self.full_until = Instant::now() + FULL_PERIOD;
        }
        self.probed_at = Instant::now();
    }
}

/// Closes up to `count` idle connections.
async fn close(pool: &PgPool, count: usize) {
    for _ in 0..count {
        if pool.size() <= MIN_CONNECTIONS {
            return;
        }
        let Some(connection) = pool.try_acquire() else {
            return;
        };
        // After an error or a timeout it is closed too.
        let _ = timeout(PROBE_INTERVAL, connection.close()).await;
    }
}
