//! Combines concurrent calls into batches, so that many callers share one set of statements and one
//! commit.
//!
//! The consumer uses a `Batcher` for its lookups in the inbox and for shared commits, and
//! `GroupCommit` uses one for requests. If you follow a call into `Batcher::submit`, the trail ends at
//! a channel. The work itself is done by the function that was passed to `Batcher::spawn`.

use std::error::Error;
use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Maximum number of items in one batch.
pub const MAX_BATCH: usize = 250;
/// When this many items are waiting for a batch, further callers wait for room in the queue.
const MAX_QUEUED: usize = 4 * MAX_BATCH;

/// While this many batches run, new items gather for the next batch. That is how batches grow with the
/// load, without a timer.
const MIN_CONCURRENCY: usize = 2;

/// A batch of this size shows that the process is under load. The next batch then gathers items until
/// that one has ended, but at most for `MAX_GATHERING`, because a small batch costs nearly as much as a
/// large one.
const GATHERING_THRESHOLD: usize = 8;
const MAX_GATHERING: Duration = Duration::from_millis(50);

/// A batch that runs longer than this stops counting towards the concurrency. Otherwise two
/// batches that hang, for example on a locked row, would hold back every later item.
const SLOW_BATCH: Duration = Duration::from_millis(250);

/// Turns single calls into batches.
///
/// An item that arrives alone is processed at once, and does not wait for other items. Batches form
/// under load: if 30 callers submit an item while earlier batches are still running, those 30 items
/// become the next batch.
///
/// `T` is an item, `R` is the result of one item, and `E` is the error of a whole batch.
#[derive(Debug)]
pub struct Batcher<T, R, E> {
    queue: mpsc::Sender<(T, Reply<R, E>)>,
}

type Reply<R, E> = oneshot::Sender<Result<R, BatchError<E>>>;

/// Why [`Batcher::submit`] has no result for your item.
#[derive(Debug)]
pub enum BatchError<E> {
    /// Your item was the only one in its batch, so no other item has caused this error.
    Alone(E),
    /// A batch of several items has failed, and any of the items may be the cause. To find out
    /// whether your item is the cause, repeat the work for that item alone.
    Shared(Arc<E>),
    /// The function `work` has panicked, or has returned the wrong number of results.
    Panicked,
}

impl<E> fmt::Display for BatchError<E> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str(match self {
            Self::Alone(_) => "a batch of one item failed",
            Self::Shared(_) => "a batch of several items failed",
            Self::Panicked => "a batch panicked",
        })
    }
}

// Written by hand, because a derived `source` would return the `Arc`, and callers could not
// downcast the `Arc` to `sqlx::Error`.
impl<E: Error + 'static> Error for BatchError<E> {
    fn source(&self) -> Option<&(dyn Error + 'static)> {
        match self {
            Self::Alone(error) => Some(error),
            Self::Shared(error) => Some(&**error),
            Self::Panicked => None,
        }
    }
}

impl<T: Send + 'static, R: Send + 'static, E: Send + Sync + 'static> Batcher<T, R, E> {
    /// Spawns a task that collects the submitted items, and calls `work` for each batch. Dropping
    /// the batcher cancels that task and the running batches, so that no transaction stays open.
    ///
    /// `work` must return either an error, or one result for each item, in the order of the items.
    /// A wrong number of results is a bug, and counts as a panic of `work`.
    pub fn spawn<F>(work: impl Fn(Vec<T>) -> F + Send + 'static) -> Self
    where
        F: Future<Output = Result<Vec<R>, E>> + Send + 'static,
    {
        Self::spawn_with(MIN_CONCURRENCY, || MAX_BATCH, work)
    }

    /// Does the same as [`spawn`](Self::spawn), for work that takes longer with each item. A batch has at
    /// most `max_size()` items. A full one starts at once, unless `concurrency` batches are running.
    pub fn spawn_with<F>(
        concurrency: usize,
        max_size: impl Fn() -> usize + Send + 'static,
        work: impl Fn(Vec<T>) -> F + Send + 'static,
    ) -> Self
    where
        F: Future<Output = Result<Vec<R>, E>> + Send + 'static,
    {
        let (queue, mut receiver) = mpsc::channel(MAX_QUEUED);
        let concurrency = concurrency.max(MIN_CONCURRENCY);
        tokio::spawn(async move {
            let mut batches = JoinSet::new();
            let slots = Arc::new(Semaphore::new(concurrency));
            let mut last_size = 0;
            while let Ok(slot) = Arc::clone(&slots).acquire_owned().await
                && let Some(first) = receiver.recv().await
            {
                let max_size = max_size();
                let mut batch = vec![first];
                let is_full = async {
                    while batch.len() < max_size
                        && let Some(item) = receiver.recv().await
                    {
                        batch.push(item);
                    }
                };
                // Each running batch has a slot, and so has this one.
                let fewer_run_than = |count| slots.acquire_many((concurrency - count) as u32);
                let has_gathered = async {
                    drop(fewer_run_than(MIN_CONCURRENCY).await);
                    if last_size >= GATHERING_THRESHOLD {
                        drop(timeout(MAX_GATHERING, fewer_run_than(1)).await);
                    }
                };
                tokio::select! {
                    () = is_full => {}
                    () = has_gathered => {}
                }
                // Let the callers that are runnable right now submit their items, so that they join
                // this batch.
                tokio::task::yield_now().await;
                let waiting = std::iter::from_fn(|| receiver.try_recv().ok());
                let batch = batch.into_iter().chain(waiting).take(max_size);
                let (items, replies): (Vec<T>, Vec<Reply<R, E>>) = batch.unzip();
                last_size = items.len();
                let results = work(items);
                // A `JoinSet` keeps finished tasks until they are joined, so clear them out.
                while batches.try_join_next().is_some() {}
                batches.spawn(async move {
                    let mut batch = pin!(async { send_replies(replies, results.await) });
                    if timeout(SLOW_BATCH, &mut batch).await.is_err() {
                        drop(slot);
                        batch.await;
                    }
                });
            }
        });
        Self { queue }
    }

    /// Adds `item` to the next batch, and returns the item's result when that batch has ended.
    pub async fn submit(&self, item: T) -> Result<R, BatchError<E>> {
        let (reply, result) = oneshot::channel();
        // While `self` exists, only a panic closes either channel.
        let sent = self.queue.send((item, reply)).await;
        sent.map_err(|_closed| BatchError::Panicked)?;
        result.await.map_err(|_closed| BatchError::Panicked)?
    }
}

/// Gives each caller its result, or the error of the batch. A send fails only if the caller has
/// stopped waiting, so a failed send is ignored.
fn send_replies<R, E>(mut replies: Vec<Reply<R, E>>, results: Result<Vec<R>, E>) {
    match results {
        Ok(results) => {
            assert_eq!(results.len(), replies.len(), "each item needs one result");
            for (reply, result) in std::iter::zip(replies, results) {
                let _ = reply.send(Ok(result));
            }
        }
        Err(error) if replies.len() == 1 => {
            let _ = replies.swap_remove(0).send(Err(BatchError::Alone(error)));
        }
        Err(error) => {
            let error = Arc::new(error);
            for reply in replies {
                let _ = reply.send(Err(BatchError::Shared(Arc::clone(&error))));
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::future::join_all;

    use super::*;
    use crate::db::DbErrorClass;

    #[tokio::test]
    async fn concurrent_items_share_a_batch_and_get_their_own_results() {
        let batcher = Batcher::<_, _, ()>::spawn(async |items: Vec<usize>| {
            Ok(items.iter().map(|item| (*item, items.len())).collect())
        });
        let results = join_all((0..20).map(async |item| batcher.submit(item).await.unwrap())).await;
        assert_eq!(results, (0..20).map(|item| (item, 20)).collect::<Vec<_>>());
    }

    #[tokio::test(start_paused = true)]
    async fn items_gather_behind_a_large_batch_but_not_behind_a_small_one() {
        let batcher = Batcher::<_, _, ()>::spawn(async |items: Vec<()>| {
            tokio::time::sleep(Duration::from_millis(20)).await;
            Ok(vec![items.len(); items.len()])
        });
        let submit_after = async |millis| {
            tokio::time::sleep(Duration::from_millis(millis)).await;
            batcher.submit(()).await.unwrap()
        };
        assert_eq!(
            join_all([0, 5, 10, 15].map(submit_after)).await,
            [1, 1, 2, 2]
        );
        let behind_eight = join_all([0, 0, 0, 0, 0, 0, 0, 0, 5, 10, 15].map(submit_after)).await;
        assert_eq!(behind_eight[7..], [8, 3, 3, 3]);
    }

    #[tokio::test(start_paused = true)]
    async fn full_batches_run_side_by_side_up_to_the_concurrency() {
        let started_at = tokio::time::Instant::now();
        let batcher = Batcher::<_, _, ()>::spawn_with(
            4,
            || 10,
            move |items: Vec<()>| async move {
                let millis = started_at.elapsed().as_millis();
                tokio::time::sleep(Duration::from_millis(20)).await;
                Ok(vec![millis; items.len()])
            },
        );
        let starts = join_all([(); 50].map(async |()| batcher.submit(()).await.unwrap())).await;
        assert_eq!(
            starts,
            [[0; 10], [0; 10], [0; 10], [0; 10], [20; 10]].concat()
        );
    }

    #[tokio::test]
    async fn each_item_of_a_failed_batch_gets_the_error() {
        let batcher = Batcher::<(), (), _>::spawn(async |_| Err(sqlx::Error::PoolTimedOut));
        let alone = batcher.submit(()).await.unwrap_err();
        assert_matches!(alone, BatchError::Alone(sqlx::Error::PoolTimedOut));

        for result in join_all([batcher.submit(()), batcher.submit(())]).await {
            let shared = result.unwrap_err();
            assert_matches!(shared, BatchError::Shared(_));
            assert_eq!(DbErrorClass::of(&shared), Some(DbErrorClass::Unavailable));
        }
    }

    #[tokio::test]
    async fn too_few_results_are_an_error_and_later_batches_still_run() {
        let batcher = Batcher::<usize, (), ()>::spawn(async |counts| Ok(vec![(); counts[0]]));
        assert_matches!(batcher.submit(0).await, Err(BatchError::Panicked));
        assert!(batcher.submit(1).await.is_ok());
    }

    #[tokio::test]
    async fn dropping_the_batcher_cancels_its_batches() {
        let batcher = Batcher::<_, (), ()>::spawn(async |_held: Vec<oneshot::Sender<()>>| {
            std::future::pending().await
        });
        let (item, dropped) = oneshot::channel();
        assert!(timeout(SLOW_BATCH, batcher.submit(item)).await.is_err());
        drop(batcher);
        assert!(timeout(Duration::from_secs(30), dropped).await.is_ok());
    }

    #[tokio::test]
    async fn batches_that_hang_do_not_stop_later_ones() {
        let batcher = Batcher::<_, _, ()>::spawn(async |hangs: Vec<bool>| {
            if hangs[0] {
                std::future::pending().await
            } else {
                Ok(hangs)
            }
        });
        for _ in 0..MIN_CONCURRENCY {
            assert!(timeout(SLOW_BATCH, batcher.submit(true)).await.is_err());
        }
        let later = timeout(Duration::from_secs(30), batcher.submit(false)).await;
        assert_matches!(later, Ok(Ok(false)));
    }
}
