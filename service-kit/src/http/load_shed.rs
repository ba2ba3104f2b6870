//! Load shedding: a burst of requests waits in a queue, and sustained overload gets 503 at once.
//!
//! tower's concurrency limit can do either, but not both. The idea is that of CoDel (RFC 8289): a
//! queue that does not drain adds only latency.

use std::sync::Arc;
use std::time::Duration;

use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout};

use crate::http::problem::Problem;
use crate::http::refusals::Refusal;

/// Enough for large groups of requests, and few enough that each gets a connection before the pool's
/// timeout if they all run alone.
const IN_FLIGHT_PER_CONNECTION: usize = 16;

const MAX_QUEUED: usize = 512;
const MAX_WAIT: Duration = Duration::from_secs(2);

/// After a rejection, no request is queued for this time.
const OVERLOAD_PERIOD: Duration = Duration::from_secs(1);

/// Limits the requests in flight that share some connections.
#[derive(Debug, Clone)]
pub(crate) struct LoadShed {
    in_flight: Arc<Semaphore>,
    queue: Arc<Semaphore>,
    overloaded_until: watch::Sender<Instant>,
}

impl LoadShed {
    pub fn new(connections: u32) -> Self {
        let limit = IN_FLIGHT_PER_CONNECTION * connections as usize;
        Self {
            in_flight: Arc::new(Semaphore::new(limit)),
            queue: Arc::new(Semaphore::new(MAX_QUEUED)),
            overloaded_until: watch::Sender::new(Instant::now()),
        }
    }

    /// The request counts until the permit is dropped. A rejection leaves the service ready, or its
    /// load would move to the others.
    pub async fn admit(&self) -> Result<OwnedSemaphorePermit, Problem> {
        if let Ok(permit) = Arc::clone(&self.in_flight).try_acquire_owned() {
            return Ok(permit);
        }
        let is_overloaded = Instant::now() < *self.overloaded_until.borrow();
        if !is_overloaded
            && let Ok(_slot) = self.queue.try_acquire()
            && let Ok(Ok(permit)) =
                timeout(MAX_WAIT, Arc::clone(&self.in_flight).acquire_owned()).await
        {
            return Ok(permit);
        }
        self.overloaded_until
            .send_replace(Instant::now() + OVERLOAD_PERIOD);
        Err(Problem::refused(
            Refusal::Overloaded,
            "the service is overloaded; retry later",
        ))
    }
}

#[cfg(test)]
mod tests {
    use std::assert_matches;

    use futures::future::join_all;
    use futures::{FutureExt, poll};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_burst_waits_and_overload_is_rejected_without_waiting() {
        let limit = LoadShed::new(1);
        let mut in_flight = join_all((0..IN_FLIGHT_PER_CONNECTION).map(|_| limit.admit())).await;

        let mut queued = limit.admit().boxed();
        assert!(poll!(&mut queued).is_pending());
        in_flight.pop();
        let admitted = queued.await.unwrap();

        assert!(limit.admit().await.is_err(), "the queue does not drain");
        assert_matches!(limit.admit().now_or_never(), Some(Err(_)));
        drop(admitted);
        assert!(
            limit.admit().await.is_ok(),
            "free capacity is used during an overload"
        );
    }
}
