//! Lets the requests of a `GroupCommit` wait for a lock without a connection.
//!
//! Such a request can be repeated. So it rolls back after a short wait, which also releases the locks
//! that it has, and tries again later.

use std::pin::pin;
use std::sync::Mutex;
use std::time::Duration;

use futures::FutureExt;
use tokio::sync::{Semaphore, SemaphorePermit};
use tokio::time::error::Elapsed;
use tokio::time::{Instant, sleep, timeout_at};

use crate::config::Backoff;
use crate::util::sync::lock;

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

/// A request without such a place gives up if no retry has got its lock for this long. A burst at a busy
/// row thus gets through, even if it takes longer as a whole.
const SHORT_WAIT: Duration = Duration::from_secs(3);

#[derive(Debug)]
pub(super) struct LockRetries {
    timeout: Duration,
    places: Semaphore,
    /// Retries may use a quarter of the connections, so that first attempts always find room.
    turns: Semaphore,
    /// When a retry last ended in another way than with a lock timeout.
    progress_at: Mutex<Instant>,
}

impl LockRetries {
    pub fn new(connections: usize, timeout: Duration) -> Self {
        Self {
            timeout,
            places: Semaphore::new(PLACES_PER_CONNECTION * connections),
            turns: Semaphore::new(connections.div_ceil(4)),
            progress_at: Mutex::new(Instant::now()),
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
        let retries = self.retries;
        self.turn = None;
        self.failures += 1;
        self.place = self
            .place
            .take()
            .or_else(|| retries.places.try_acquire().ok());
        let pause = sleep(BACKOFF.delay(self.failures));
        let mut turn = pin!(pause.then(|()| retries.turns.acquire()));
        self.turn = loop {
            match timeout_at(self.deadline(), &mut turn).await {
                Ok(turn) => break turn.ok(),
                Err(elapsed) if self.deadline() <= Instant::now() => return Err(elapsed),
                Err(_) => {}
            }
        };
        Ok(if self.failures <= PATIENT_RETRIES {
            PATIENT_ATTEMPT
        } else {
            BRIEF_ATTEMPT
        })
    }

    fn deadline(&self) -> Instant {
        let end = self.started_at + self.retries.timeout;
        let progress_at = self.started_at.max(*lock(&self.retries.progress_at));
        match self.place {
            Some(_) => end,
            None => end.min(progress_at + SHORT_WAIT),
        }
    }
}

impl Drop for Waiter<'_> {
    fn drop(&mut self) {
        // A request that has met the lock again has given its turn back.
        if self.turn.is_some() {
            *lock(&self.retries.progress_at) = Instant::now();
        }
    }
}
