//! Coalesces concurrent calls into batches, which need only one set of statements and one commit.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

const MAX_BATCH: usize = 250;
const MAX_QUEUED: usize = 4 * MAX_BATCH;

/// While this many batches run, items gather for the next one.
const MAX_CONCURRENCY: usize = 2;

/// A batch that takes longer no longer holds back the next one.
const SLOW_BATCH: Duration = Duration::from_millis(250);

/// Turns single calls into batches. An item that comes alone does not wait for others.
#[derive(Debug)]
pub struct Batcher<T, R> {
    queue: mpsc::Sender<(T, oneshot::Sender<R>)>,
}

impl<T: Send + 'static, R: Send + 'static> Batcher<T, R> {
    /// Spawns a task. Dropping the batcher cancels it and its batches, so that no transaction stays
    /// open.
    ///
    /// `work` returns one result for each item, in the same order.
    pub fn spawn<F>(work: impl Fn(Vec<T>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Vec<R>> + Send + 'static,
    {
        let (queue, mut receiver) = mpsc::channel(MAX_QUEUED);
        tokio::spawn(async move {
            let mut batches = JoinSet::new();
            let slots = Arc::new(Semaphore::new(MAX_CONCURRENCY));
            while let Ok(slot) = Arc::clone(&slots).acquire_owned().await
                && let Some(first) = receiver.recv().await
            {
                // Callers that are runnable now join this batch.
                tokio::task::yield_now().await;
                let batch =
                    std::iter::once(first).chain(std::iter::from_fn(|| receiver.try_recv().ok()));
                let (items, replies): (Vec<T>, Vec<oneshot::Sender<R>>) =
                    batch.take(MAX_BATCH).unzip();
                let results = work(items);
                while batches.try_join_next().is_some() {}
                batches.spawn(async move {
                    let mut batch = pin!(async {
                        std::iter::zip(replies, results.await)
                            .for_each(|(reply, result)| drop(reply.send(result)));
                    });
                    if timeout(SLOW_BATCH, &mut batch).await.is_err() {
                        drop(slot);
                        batch.await;
                    }
                });
            }
        });
        Self { queue }
    }

    /// Returns the result of `item`; `None` if its batch panicked or returned too few results.
    pub async fn submit(&self, item: T) -> Option<R> {
        let (reply, result) = oneshot::channel();
        self.queue.send((item, reply)).await.ok()?;
        result.await.ok()
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    #[tokio::test]
    async fn concurrent_items_share_a_batch_and_get_their_own_results() {
        let batcher = Batcher::spawn(async |items: Vec<usize>| {
            items.iter().map(|item| (*item, items.len())).collect()
        });
        let results = join_all((0..20).map(|item| batcher.submit(item))).await;
        assert_eq!(
            results,
            (0..20).map(|item| Some((item, 20))).collect::<Vec<_>>()
        );
    }

    #[tokio::test]
    async fn dropping_the_batcher_cancels_its_batches() {
        let batcher = Batcher::<_, ()>::spawn(async |_held: Vec<oneshot::Sender<()>>| {
            std::future::pending().await
        });
        let (item, dropped) = oneshot::channel();
        assert!(timeout(SLOW_BATCH, batcher.submit(item)).await.is_err());
        drop(batcher);
        assert!(timeout(Duration::from_secs(30), dropped).await.is_ok());
    }

    #[tokio::test]
    async fn batches_that_hang_do_not_stop_later_ones() {
        let batcher = Batcher::spawn(async |hangs: Vec<bool>| {
            if hangs[0] {
                std::future::pending().await
            } else {
                hangs
            }
        });
        for _ in 0..MAX_CONCURRENCY {
            assert!(timeout(SLOW_BATCH, batcher.submit(true)).await.is_err());
        }
        assert_eq!(
            timeout(Duration::from_secs(30), batcher.submit(false)).await,
            Ok(Some(false))
        );
    }
}
