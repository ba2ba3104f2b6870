//! Chooses how many events share a transaction, by the distance to the database. This only adds speed.
//!
//! The events of a transaction run their statements one after the other. Beside the database, large
//! transactions are cheapest. But 2 ms away, 250 events with two statements each take a second, while
//! the CPU and the other connections are idle. Several smaller transactions then run side by side.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use crate::db::batcher::MAX_BATCH;
use crate::util::sync::lock;

/// How long a transaction may spend on one round trip for each of its events.
const ROUND_TRIPS_BUDGET: Duration = Duration::from_millis(100);

/// With fewer events, the transaction's own five round trips would take too large a share.
const MIN_BATCH: usize = 32;

/// How much one slow sample can raise the estimate. A busy machine delays many round trips, so only the
/// fastest show the distance. But the estimate must be able to rise, as after a failover to another zone.
const MAX_RISE: f64 = 1.05;

/// The estimated round trip to the database. All clones share it.
#[derive(Debug, Clone, Default)]
pub struct Distance(Arc<Mutex<Option<Duration>>>);

impl Distance {
    /// Notes how long a statement has taken that does next to no work.
    pub fn note(&self, sample: Duration) {
        let mut round_trip = lock(&self.0);
        *round_trip = Some(round_trip.map_or(sample, |old| old.mul_f64(MAX_RISE).min(sample)));
    }

    pub fn batch_size(&self) -> usize {
        let round_trip = lock(&self.0).unwrap_or_default();
        let size = ROUND_TRIPS_BUDGET.div_duration_f64(round_trip) as usize;
        size.clamp(MIN_BATCH, MAX_BATCH)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn batches_shrink_with_a_lasting_distance_but_not_with_a_few_delays() {
        let distance = Distance::default();
        let size_after = |samples, micros| {
            for _ in 0..samples {
                distance.note(Duration::from_micros(micros));
            }
            distance.batch_size()
        };
        assert_eq!(size_after(0, 0), 250);
        assert_eq!(size_after(1, 300), 250);
        assert_eq!(size_after(5, 20_000), 250);
        assert_eq!(size_after(50, 2_400), 41);
        assert_eq!(size_after(50, 12_000), 32);
        assert_eq!(size_after(1, 300), 250);
    }
}
