//! Tells the holder of a lease how much time is left, without a query.
//!
//! A lease reserves rows for one process until a deadline that the database stores. The relay has
//! leases on outbox events, and the parked loop has leases on parked events.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use crate::util::sync::lock;

/// A lease, measured by this process's clock.
///
/// The holder reads its clock *before* it sends a claim or a renewal, and the database starts the
/// lease when the statement arrives. So the lease ends here no later than in the database, and
/// nobody needs to compare the two clocks. For example, if a claim for 8 s takes 1 s to arrive, the
/// holder considers the lease over 1 s before the database does.
#[derive(Debug)]
pub(crate) struct Lease {
    pub duration: Duration,
    pub started_at: Instant,
    expires_at: Mutex<Instant>,
}

impl Lease {
    /// Creates a lease. Take `started_at` before you send the claim.
    pub fn starting_at(started_at: Instant, duration: Duration) -> Self {
        Self {
            duration,
            started_at,
            expires_at: Mutex::new(started_at + duration),
        }
    }

    pub fn remaining(&self) -> Duration {
        lock(&self.expires_at).saturating_duration_since(Instant::now())
    }

    /// Notes that the database has accepted a renewal. Take `sent_at` before you send the renewal.
    pub fn renewed(&self, sent_at: Instant) {
        *lock(&self.expires_at) = sent_at + self.duration;
    }
}
