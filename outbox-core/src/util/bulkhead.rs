//! A concurrency limit of which retries get only a part.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// Limits concurrent work, and keeps room for first attempts. All clones share the limit.
///
/// An event that has failed will probably fail again, and often slowly: its call hangs, or its row
/// is still locked. Behind a plain semaphore, a few hundred such events would hold every permit,
/// and new events would queue behind them.
#[derive(Debug, Clone)]
pub(crate) struct Bulkhead {
    all: Arc<Semaphore>,
    retries: Arc<Semaphore>,
}

impl Bulkhead {
    /// Allows `total` at once, of which `retries` may be retries. Each limit is at least 1.
    pub fn new(total: usize, retries: usize) -> Self {
        let semaphore =
            |permits: usize| Arc::new(Semaphore::new(permits.clamp(1, Semaphore::MAX_PERMITS)));
        Self {
            all: semaphore(total),
            retries: semaphore(retries),
        }
    }

    /// Waits until the work may start. It counts until the result is dropped.
    pub async fn acquire(&self, is_retry: bool) -> impl Send {
        // Retries queue among themselves first, so that they cannot fill the common queue either.
        let retry = if is_retry {
            Some(self.retries.acquire().await)
        } else {
            None
        };
        (retry, self.all.acquire().await)
    }
}
