//! Restarts the WAL follower after failures.

use std::time::Duration;

use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::error::WalError;
use super::follower::{WalConfig, WalFollower};
use crate::health::error_chain;
use crate::metric;
use crate::relay::Relay;
use crate::sync::lock;

/// Interval between attempts to take over as the WAL reader.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the WAL beside [`Relay::run`] until `shutdown`. After a failure it logs the reason once, and retries.
pub async fn follow(relay: &Relay, wal: &WalConfig, shutdown: &CancellationToken) {
    register_metrics();
    let mut failures = Failures::default();
    while let Err(error) = follow_once(relay, wal, shutdown, &mut failures).await {
        register_metrics();
        failures.report(&error);
        let wait = if let WalError::Taken = error {
            *lock(&relay.schedule.min_age) = wal.fallback_delay;
            TAKEOVER_INTERVAL
        } else {
            *lock(&relay.schedule.min_age) = Duration::ZERO;
            relay.schedule.forced.notify();
            relay.config.backoff.pause(failures.consecutive)
        };
        shutdown.run_until_cancelled(sleep(wait)).await;
    }
}

/// A relay that never gets to read the WAL has these metrics too.
fn register_metrics() {
    metrics::counter!(metric::WAL_PUBLISHED).increment(0);
    for gauge in [metric::WAL_ACTIVE, metric::WAL_LAG_SECONDS, metric::WAL_LAG_BYTES, metric::WAL_RETAINED_BYTES] {
        metrics::gauge!(gauge).set(0);
    }
}

async fn follow_once(
    relay: &Relay,
    wal: &WalConfig,
    shutdown: &CancellationToken,
    failures: &mut Failures,
) -> Result<(), WalError> {
    let Some(follower) = shutdown.run_until_cancelled(WalFollower::open(relay, wal)).await else { return Ok(()) };
    let mut follower = follower?;
    *failures = Failures::default();
    *lock(&relay.schedule.min_age) = wal.fallback_delay;
    metrics::gauge!(metric::WAL_ACTIVE).set(1);
    tracing::info!("the relay reads the write-ahead log");
    let followed = follower.run(shutdown).await;
    follower.finish().await;
    followed
}

/// The failures since this relay last read the WAL.
#[derive(Debug, Default)]
struct Failures {
    consecutive: u32,
    last_reason: String,
}

impl Failures {
    fn report(&mut self, error: &WalError) {
        let reason = error_chain(error);
        let changed = reason != self.last_reason;
        if let WalError::Taken = error {
            self.consecutive = 0;
            if changed {
                tracing::info!("another relay reads the write-ahead log; this relay takes over when that one stops");
            }
        } else {
            self.consecutive += 1;
            metrics::counter!(metric::WAL_FAILURES, "reason" => error.reason()).increment(1);
            if changed {
                tracing::warn!(reason, "the relay polls, because it cannot read the write-ahead log");
            }
        }
        self.last_reason = reason;
    }
}
