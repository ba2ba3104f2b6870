//! The time that is left of a lease, and what a relay does while it lasts.

use std::convert::Infallible;
use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::sleep;

use crate::database::with_db_timeout;
use crate::health::error_chain;
use crate::sync::lock;

/// A lease, by this process's clock. It starts before the claim is sent, so that it ends here no later than in
/// the database; no two clocks are compared.
#[derive(Debug)]
pub(crate) struct Lease {
    length: Duration,
    pub started_at: Instant,
    ends: Mutex<Instant>,
}

impl Lease {
    pub fn starting_now(length: Duration) -> Self {
        let started_at = Instant::now();
        Self { length, started_at, ends: Mutex::new(started_at + length) }
    }

    pub fn remaining(&self) -> Duration {
        lock(&self.ends).saturating_duration_since(Instant::now())
    }

    /// Renews the lease while this future runs, each time half of the time is over in which a publish may still start.
    /// `renew` says whether the database still had the lease.
    pub async fn keep_alive<F>(&self, publish_timeout: Duration, renew: impl Fn() -> F) -> Infallible
    where
        F: Future<Output = Result<bool, sqlx::Error>>,
    {
        let renew_below = publish_timeout + self.length.saturating_sub(publish_timeout) / 2;
        loop {
            let wait = self.remaining().saturating_sub(renew_below).max(self.length / 20);
            sleep(wait).await;
            let ends = Instant::now() + self.length;
            match with_db_timeout(renew()).await {
                Ok(true) => *lock(&self.ends) = ends,
                // Another relay took the lease over. Publishing ends by itself when the time is up.
                Ok(false) => return std::future::pending().await,
                Err(error) => tracing::debug!(error = error_chain(&error), "the lease was not renewed; trying again"),
            }
        }
    }
}
