//! Lets the requests of a `GroupCommit` wait for a lock without a connection.
//!
//! Such a request can be repeated. So it rolls back after a short wait, which also releases the locks
//! that it has, and tries again later.

use std::time::Duration;

use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::Backoff;

const BACKOFF: Backoff = Backoff {
    base: Duration::from_millis(25),
    max: Duration::from_secs(2),
};

/// The lock timeout of a first attempt. It is very short, because a hundred requests may be queueing
/// for the connections.
pub(super) const BRIEF_ATTEMPT: Duration = Duration::from_millis(25);

/// The first retries wait longer, to get their turn at a busy row. A request that still fails has
/// probably met a lock that stays, so its further attempts are brief again.
const PATIENT_ATTEMPT: Duration = Duration::from_millis(100);
const PATIENT_RETRIES: u32 = 2;

/// How many requests may wait for the whole lock timeout, for each connection. A waiting request still
/// counts towards the server's limit of requests in flight, so it must leave room for others.
const PLACES_PER_CONNECTION: usize = 4;

/// How long a request without such a place keeps trying. That is enough for a burst to get through a
/// busy row.
const SHORT_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct LockRetries {
    timeout: Duration,
    places: Semaphore,
    /// Retries may use a quarter of the connections, so that first attempts always find room.
    turns: Semaphore,
}

impl LockRetries {
    pub fn new(connections: usize, timeout: Duration) -> Self {
        Self {
            timeout,
            places: Semaphore::new(PLACES_PER_CONNECTION * connections),
            turns: Semaphore::new(connections.div_ceil(4)),
        }
    }

    /// Call this before a request's first attempt, from which its time counts.
    pub fn waiter(&self) -> Waiter<'_> {
        Waiter {
            retries: self,
            started_at: Instant::now(),
            failures: 0,
            place: None,
            turn: None,
        }
    }
}

/// The attempts of one request.
pub(super) struct Waiter<'a> {
    retries: &'a LockRetries,
    started_at: Instant,
    failures: u32,
    place: Option<SemaphorePermit<'a>>,
    turn: Option<SemaphorePermit<'a>>,
}

impl Waiter<'_> {
    /// Ends an attempt that has met a lock, and waits until the next may begin. Returns the lock
    /// timeout of that attempt, or fails if the request's time is over.
    pub async fn wait_for_turn(&mut self) -> Result<Duration, Elapsed> {
        let LockRetries {
            timeout,
            places,
            turns,
        } = self.retries;
        self.turn = None;
        self.failures += 1;
        self.place = self.place.take().or_else(|| places.try_acquire().ok());
        let limit = match self.place {
            Some(_) => *timeout,
            None => SHORT_WAIT.min(*timeout),
        };
        let turn = async {
            sleep(BACKOFF.delay(self.failures)).await;
            turns.acquire().await.ok()
        };
        self.turn = timeout_at(self.started_at + limit, turn).await?;
        Ok(if self.failures <= PATIENT_RETRIES {
            PATIENT_ATTEMPT
        } else {
            BRIEF_ATTEMPT
        })
    }
}
