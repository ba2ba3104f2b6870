//! Lease expiry and renewal.

use std::convert::Infallible;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::db::with_db_timeout;
use crate::telemetry::health::error_chain;
use crate::util::sync::lock;

/// A lease, by this process's clock. It starts before the claim is sent, so that it ends here no
/// later than in the database; no two clocks are compared.
#[derive(Debug)]
pub(crate) struct Lease {
    duration: Duration,
    pub started_at: Instant,
    expires_at: Mutex<Instant>,
}

impl Lease {
    pub fn starting_now(duration: Duration) -> Self {
        let started_at = Instant::now();
        Self {
            duration,
            started_at,
            expires_at: Mutex::new(started_at + duration),
        }
    }

    pub fn remaining(&self) -> Duration {
        lock(&self.expires_at).saturating_duration_since(Instant::now())
    }

    /// Renews the lease halfway through the time in which a publish may start. `renew` returns
    /// false if the lease is lost.
    pub async fn keep_alive<F>(
        &self,
        publish_timeout: Duration,
        renew: impl Fn() -> F,
    ) -> Infallible
    where
        F: Future<Output = sqlx::Result<bool>>,
    {
        let renew_below = publish_timeout + self.duration.saturating_sub(publish_timeout) / 2;
        loop {
            let wait = self
                .remaining()
                .saturating_sub(renew_below)
                .max(self.duration / 20);
            sleep(wait).await;
            let expires_at = Instant::now() + self.duration;
            match with_db_timeout(renew()).await {
                Ok(true) => *lock(&self.expires_at) = expires_at,
                // Another relay took the lease over. Publishing ends by itself when the time is up.
                Ok(false) => return std::future::pending().await,
                Err(error) => tracing::debug!(
                    error = error_chain(&error),
                    "the lease was not renewed; trying again"
                ),
            }
        }
    }
}
