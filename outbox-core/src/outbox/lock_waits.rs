//! Keeps the requests that wait for a lock from taking all connections.
//!
//! A statement keeps its connection while it waits. With one lock timeout for everybody:
//!
//! 1. An administrator locks order 42, and its client repeats a cancellation each second.
//! 2. Each cancellation waits for ten seconds, so after eight seconds they hold all connections.
//! 3. Every other request waits too, although it needs no lock.
//!
//! A short timeout for everybody would refuse requests that only take turns at a busy row. So a
//! transaction gets a shorter timeout only if connections are scarce, or if a lock has just timed out.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use crate::util::sync::lock;

/// The longest wait while more than half of the connections are in use. That is enough for all of
/// them to take their turn at a busy row.
const CROWDED_TIMEOUT: Duration = Duration::from_millis(500);

/// After a lock timeout, a wait may last a tenth of the time that has passed since. So the more often
/// requests meet a lock that stays, the sooner they fail, and together they need about one connection.
const RECOVERY_FACTOR: u32 = 10;
const MIN_TIMEOUT: Duration = Duration::from_millis(20);

/// A quicker rollback is no sign of a lock, because an ordinary transaction can take that long.
const SLOW_ROLLBACK: Duration = Duration::from_millis(100);

/// Chooses the lock timeouts of the requests that share some connections.
#[derive(Debug)]
pub(super) struct LockWaits {
    pub connections: usize,
    /// How long a request waits while nothing is wrong.
    pub timeout: Duration,
    timed_out_at: Mutex<Option<Instant>>,
}

impl LockWaits {
    pub fn new(connections: usize, timeout: Duration) -> Self {
        Self {
            connections,
            timeout,
            timed_out_at: Mutex::default(),
        }
    }

    /// Chooses the timeout of a transaction that begins now, and leaves `free` connections to others.
    pub fn choose(self: &Arc<Self>, free: usize) -> LockWait {
        let mut timeout = self.timeout;
        if free < self.connections / 2 {
            timeout = timeout.min(CROWDED_TIMEOUT);
        }
        if let Some(timed_out_at) = *lock(&self.timed_out_at) {
            timeout = timeout.min((timed_out_at.elapsed() / RECOVERY_FACTOR).max(MIN_TIMEOUT));
        }
        LockWait {
            waits: Arc::clone(self),
            timeout,
            started_at: Some(Instant::now()),
        }
    }
}

/// The lock timeout of one transaction.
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
    /// Returns the timeout, if it is shorter than the usual one.
    pub fn shortened(&self) -> Option<Duration> {
        (self.timeout < self.waits.timeout).then_some(self.timeout)
    }

    pub fn succeed(&mut self) {
        self.started_at = None;
    }
}

impl Drop for LockWait {
    fn drop(&mut self) {
        let duration = self.started_at.map(|started_at| started_at.elapsed());
        if duration >= Some(self.timeout.max(SLOW_ROLLBACK)) {
            *lock(&self.waits.timed_out_at) = Some(Instant::now());
        }
    }
}
