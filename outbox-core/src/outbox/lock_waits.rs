//! Keeps the requests that wait for a lock from taking all connections.
//!
//! A statement keeps its connection while it waits. With one lock timeout for everybody:
//!
//! 1. An administrator locks order 42, and its client repeats a cancellation each second.
//! 2. Each cancellation waits for ten seconds, so after eight seconds they hold all connections.
//! 3. Every other request waits too, although it needs no lock.
//!
//! A short timeout for everybody would refuse requests that only take turns at a busy row. So a
//! transaction gets a shorter timeout only if connections are scarce, or if locks have just timed out.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use super::lock_retries::LockRetries;
use crate::util::sync::lock;

/// The longest wait while more than half of the connections are in use, or after a lock timeout. That
/// is enough for all connections to take their turn at a busy row.
const SHORT_TIMEOUT: Duration = Duration::from_millis(500);

/// A transaction waits at most this long, divided by the number of recent lock timeouts. So one client
/// that repeats its request each second changes little, and a flood fails quickly.
const SHARED_WAIT: Duration = Duration::from_secs(1);

/// A timeout counts half as much after this time, and is no longer recent below `NEGLIGIBLE`.
const HALF_LIFE: Duration = Duration::from_secs(2);
const NEGLIGIBLE: f64 = 0.05;

/// A quicker rollback is no sign of a lock, because an ordinary transaction can take that long.
const SLOW_ROLLBACK: Duration = Duration::from_millis(100);

/// Chooses the lock timeouts of the requests that share some connections.
#[derive(Debug)]
pub(super) struct LockWaits {
    /// For the requests that can be repeated.
    pub retries: LockRetries,
    connections: usize,
    /// How long a request waits while nothing is wrong.
    timeout: Duration,
    /// The number of recent timeouts, and when it was last updated.
    recent_timeouts: Mutex<(f64, Instant)>,
}

impl LockWaits {
    pub fn new(connections: usize, timeout: Duration) -> Self {
        Self {
            retries: LockRetries::new(connections, timeout),
            connections,
            timeout,
            recent_timeouts: Mutex::new((0.0, Instant::now())),
        }
    }

    /// Returns the timeout of a transaction that begins now and leaves `free` connections to others,
    /// or `None` if it may wait as long as usual.
    pub fn shorter_timeout(&self, free: usize) -> Option<Duration> {
        let recent = self.add_timeouts(0.0);
        let must_be_short = free < self.connections / 2 || recent > NEGLIGIBLE;
        must_be_short.then(|| SHORT_TIMEOUT.min(SHARED_WAIT.div_f64(recent.max(1.0))))
    }

    /// Starts to watch a transaction that has just begun with `shorter_timeout`.
    pub fn watch(self: &Arc<Self>, shorter_timeout: Option<Duration>) -> LockWait {
        let timeout = self.timeout.min(shorter_timeout.unwrap_or(Duration::MAX));
        LockWait {
            waits: Arc::clone(self),
            timeout: timeout.max(SLOW_ROLLBACK),
            started_at: Some(Instant::now()),
        }
    }

    /// Returns the new number of recent timeouts.
    fn add_timeouts(&self, count: f64) -> f64 {
        let (recent, updated_at) = &mut *lock(&self.recent_timeouts);
        let half_lives = updated_at.elapsed().div_duration_f64(HALF_LIFE);
        *recent = *recent / half_lives.exp2() + count;
        *updated_at = Instant::now();
        *recent
    }
}

/// Notices whether a transaction has met its lock timeout.
///
/// The library does not see the errors of the application's statements. So a transaction counts as
/// timed out if it is dropped before its commit, and has lasted long enough to meet its timeout.
#[derive(Debug)]
pub(super) struct LockWait {
    waits: Arc<LockWaits>,
    timeout: Duration,
    /// `None` once all statements have succeeded.
    started_at: Option<Instant>,
}

impl LockWait {
    pub fn succeed(&mut self) {
        self.started_at = None;
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        if self
            .started_at
            .is_some_and(|at| at.elapsed() >= self.timeout)
        {
            self.waits.add_timeouts(1.0);
        }
    }
}
