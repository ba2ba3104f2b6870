//! The log of requests that get 503.
//!
//! An outage refuses thousands of requests, so a line for each would flood the log. But without any
//! line, nobody could find out why a single request was refused. So the first refusal for each cause
//! is logged, and the repeats are counted until a minute has passed.

use std::collections::HashMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant};

use outbox_core::db::DbErrorClass;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// Why a request got 503. The causes are a closed set, so that no client can add one.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub(crate) enum Refusal {
    Starting,
    /// The readiness probe gets no connection to the database.
    ProbeFailed,
    Overloaded,
    TimedOut,
    IssuerUnavailable,
    Database(DbErrorClass),
    /// One of the service's own routes has chosen the status.
    Route,
}

/// Counts the refusals of one listener.
#[derive(Debug, Clone, Default)]
pub(crate) struct Refusals(Arc<Mutex<HashMap<Refusal, Tally>>>);

#[derive(Debug)]
struct Tally {
    logged_at: Instant,
    unlogged: u64,
}

impl Refusals {
    /// Counts a refusal. If it is to be logged, returns how many refusals with the same cause have
    /// had no line since the last one.
    pub fn count(&self, cause: Refusal, now: Instant) -> Option<u64> {
        let mut tallies = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(tally) = tallies.get_mut(&cause)
            && now < tally.logged_at + LOG_INTERVAL
        {
            tally.unlogged += 1;
            return None;
        }
        let tally = Tally {
            logged_at: now,
            unlogged: 0,
        };
        let previous = tallies.insert(cause, tally);
        Some(previous.map_or(0, |tally| tally.unlogged))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_first_refusal_for_each_cause_is_logged_and_repeats_are_counted() {
        let refusals = Refusals::default();
        let now = Instant::now();
        assert_eq!(refusals.count(Refusal::Overloaded, now), Some(0));
        assert_eq!(refusals.count(Refusal::Overloaded, now), None);
        assert_eq!(refusals.count(Refusal::TimedOut, now), Some(0));
        assert_eq!(refusals.count(Refusal::Overloaded, now), None);

        let later = now + LOG_INTERVAL;
        assert_eq!(refusals.count(Refusal::Overloaded, later), Some(2));
        assert_eq!(refusals.count(Refusal::Overloaded, later), None);
    }
}
