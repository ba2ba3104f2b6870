//! Ordering by key: an event waits for the previous event of its aggregate, and for no other.
//!
//! This only saves work. The inbox enforces the order, also between instances, by parking an event
//! that comes too early.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::inbox::InFlight;
use crate::event::AggregateId;
use crate::util::sync::lock;

/// After this time an event goes on and is parked, so that the backlog of one slow aggregate cannot
/// fill the prefetch window.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The events in flight of one aggregate.
#[derive(Debug, Default)]
struct Queue {
    /// Each has its completion signal.
    events: VecDeque<(Arc<InFlight>, CancellationToken)>,
    parking: Arc<AsyncMutex<()>>,
}

#[derive(Debug, Clone, Default)]
pub struct AggregateQueues(Arc<Mutex<HashMap<AggregateId, Queue>>>);

/// A position in the queue of an aggregate. Dropping it admits the next event.
pub struct Ticket {
    pub in_flight: Arc<InFlight>,
    queues: AggregateQueues,
    previous: Option<CancellationToken>,
}

impl AggregateQueues {
    pub fn enqueue(&self, in_flight: InFlight) -> Ticket {
        let in_flight = Arc::new(in_flight);
        let mut queues = lock(&self.0);
        let queue = queues.entry(in_flight.event.aggregate.clone()).or_default();
        let queue = &mut queue.events;
        // A parked event goes before later ones, which cannot take effect without it.
        let later = |_| {
            queue
                .iter()
                .position(|(other, _)| other.event.sequence > in_flight.event.sequence)
        };
        let index = in_flight.parked.and_then(later).unwrap_or(queue.len());
        let previous = queue
            .range(..index)
            .next_back()
            .map(|(_, done)| done.clone());
        queue.insert(index, (Arc::clone(&in_flight), CancellationToken::new()));
        Ticket {
            in_flight,
            queues: self.clone(),
            previous,
        }
    }

    pub fn waiting(&self, aggregate: &AggregateId) -> Vec<Arc<InFlight>> {
        lock(&self.0)
            .get(aggregate)
            .into_iter()
            .flat_map(|queue| &queue.events)
            .map(|(in_flight, _)| Arc::clone(in_flight))
            .collect()
    }

    /// Waits until no other event of the aggregate is being parked.
    ///
    /// Events that arrive together also reach [`MAX_WAIT`] together. Each would then take a
    /// connection to wait for the aggregate's row, and the last ones would hit the lock timeout.
    pub async fn lock_parking(&self, aggregate: &AggregateId) -> OwnedMutexGuard<()> {
        let parking = lock(&self.0)
            .get(aggregate)
            .map(|queue| Arc::clone(&queue.parking));
        parking.unwrap_or_default().lock_owned().await
    }

    pub fn is_empty(&self) -> bool {
        lock(&self.0).is_empty()
    }
}

impl Ticket {
    pub async fn wait(&self) {
        if let Some(previous) = &self.previous {
            let _ = timeout(MAX_WAIT, previous.cancelled()).await;
        }
    }
}

impl Drop for Ticket {
    fn drop(&mut self) {
        let aggregate = &self.in_flight.event.aggregate;
        let mut queues = lock(&self.queues.0);
        let Some(Queue { events: queue, .. }) = queues.get_mut(aggregate) else {
            return;
        };
        let index = queue
            .iter()
            .position(|(in_flight, _)| Arc::ptr_eq(in_flight, &self.in_flight));
        if let Some((_, done)) = index.and_then(|index| queue.remove(index)) {
            done.cancel();
        }
        if queue.is_empty() {
            queues.remove(aggregate);
        }
    }
}
