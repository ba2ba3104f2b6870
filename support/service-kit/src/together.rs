//! Collects the work of many callers into batches, because a batch needs only one set of statements and one commit.

use std::sync::{Mutex, MutexGuard, PoisonError};

use tokio::sync::{Semaphore, oneshot};
use tokio::task::yield_now;

/// The most items in one batch.
const MOST: usize = 250;

/// While this many batches are in hand, other items gather for the next one.
const BATCHES: usize = 2;

type Waiting<T, R> = Vec<(T, oneshot::Sender<R>)>;

/// Gathers the items of its callers into batches. An item that comes alone does not wait.
#[derive(Debug)]
pub struct Together<T, R> {
    waiting: Mutex<Waiting<T, R>>,
    batches: Semaphore,
}

impl<T, R> Default for Together<T, R> {
    fn default() -> Self {
        Self { waiting: Mutex::default(), batches: Semaphore::new(BATCHES) }
    }
}

impl<T, R> Together<T, R> {
    /// Processes `item` in a batch of this caller or another one, and returns the item's result. `work` takes the items
    /// of a batch and returns a result for each, in the same order. All callers must pass the same work.
    ///
    /// Returns `None` if the work ended without a result, because it panicked or its caller was dropped. It may have been
    /// done.
    pub async fn run<W: Future<Output = Vec<R>>>(&self, item: T, work: impl Fn(Vec<T>) -> W) -> Option<R> {
        let (sender, mut result) = oneshot::channel();
        self.waiting().push((item, sender));
        // Callers that are ready now join the same batch.
        yield_now().await;
        loop {
            let turn = tokio::select! {
                biased;
                result = &mut result => return result.ok(),
                turn = self.batches.acquire() => turn,
            };
            let (items, senders): (Vec<T>, Vec<_>) = self.next_batch().into_iter().unzip();
            if items.is_empty() {
                // Another caller has this item in hand.
                drop(turn);
                return result.await.ok();
            }
            // Others may have come before this caller. Then its own item is in a later batch.
            for (sender, result) in std::iter::zip(senders, work(items).await) {
                // A caller that was dropped does not need its result.
                let _ = sender.send(result);
            }
        }
    }

    fn next_batch(&self) -> Waiting<T, R> {
        let mut waiting = self.waiting();
        let size = waiting.len().min(MOST);
        waiting.drain(..size).collect()
    }

    fn waiting(&self) -> MutexGuard<'_, Waiting<T, R>> {
        self.waiting.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

#[cfg(test)]
mod tests {
    use std::future::pending;
    use std::time::Duration;

    use futures::future::join_all;
    use futures::poll;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn items_that_come_at_the_same_time_are_done_together() {
        let (together, sizes) = (Together::default(), Mutex::new(Vec::new()));
        let work = |items: Vec<usize>| {
            sizes.lock().unwrap().push(items.len());
            async { items.into_iter().map(|item| item * 2).collect() }
        };
        let results = join_all((0..600).map(|item| together.run(item, work))).await;
        assert_eq!(results, (0..600).map(|item| Some(item * 2)).collect::<Vec<_>>());
        assert_eq!(*sizes.lock().unwrap(), [250, 250, 100]);
    }

    #[tokio::test]
    async fn a_caller_that_does_only_the_work_of_others_does_its_own_next() {
        let together = Together::default();
        let work = |items: Vec<usize>| async { items };
        let mut callers: Vec<_> = (0..=MOST).map(|item| Box::pin(together.run(item, work))).collect();
        for caller in &mut callers {
            assert!(poll!(caller).is_pending());
        }
        let last = callers.pop().unwrap();
        assert_eq!(timeout(Duration::from_secs(10), last).await, Ok(Some(MOST)));
    }

    #[tokio::test]
    async fn a_caller_whose_batch_is_dropped_learns_it() {
        let together = Together::default();
        let mut first = Box::pin(together.run((), |_| pending::<Vec<()>>()));
        let mut second = Box::pin(together.run((), |_| pending()));
        // Both join the batch, then the first one begins it.
        assert!(poll!(&mut first).is_pending() && poll!(&mut second).is_pending() && poll!(&mut first).is_pending());
        drop(first);
        assert_eq!(second.await, None);
    }
}
