//! A concurrency limit of which retries may use only a part, so that failing events cannot crowd
//! out new events.

use std::sync::Arc;

use tokio::sync::Semaphore;

/// Limits concurrent work, and keeps room for first attempts. All clones share the limit.
///
/// An event that has failed will probably fail again, and often slowly, because the event's call
/// hangs or its row is still locked. Behind a plain semaphore, a few hundred such events would hold
/// every permit, and new events would queue behind them.
#[derive(Debug, Clone)]
pub(crate) struct Bulkhead {
    all: Arc<Semaphore>,
    retries: Arc<Semaphore>,
    total_limit: usize,
    retry_limit: usize,
}

impl Bulkhead {
    /// Allows `total` pieces of work at once, of which up to `retries` may be retries. With 100 and
    /// 20, for example, at least 80 permits are left for first attempts. Each limit is at least 1.
    pub fn new(total: usize, retries: usize) -> Self {
        let semaphore =
            |permits: usize| Arc::new(Semaphore::new(permits.clamp(1, Semaphore::MAX_PERMITS)));
        Self {
            all: semaphore(total),
            retries: semaphore(retries),
            total_limit: total,
            retry_limit: retries,
        }
    }

    pub fn total_limit(&self) -> usize {
        self.total_limit
    }

    /// Returns a bulkhead with the same limits, which shares no permits with this one.
    pub fn of_same_size(&self) -> Self {
        Self::new(self.total_limit, self.retry_limit)
    }

    /// Waits until the work may start. The work counts towards the limit until you drop the
    /// returned value.
    pub async fn acquire(&self, is_retry: bool) -> impl Send {
        // A retry takes the permit for retries first. In the other order, retries would hold or
        // queue for the common permits while they wait, ahead of first attempts.
        let retry = if is_retry {
            Some(self.retries.acquire().await)
        } else {
            None
        };
        (retry, self.all.acquire().await)
    }
}
