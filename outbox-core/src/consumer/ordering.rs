//! Ordering by key: an event waits for the previous event of its aggregate, and for no other.
//!
//! This only saves work. The inbox enforces the order, also between instances, by parking an event that comes too early.

use std::collections::HashMap;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use crate::event::AggregateId;
use crate::sync::lock;

/// After this time an event goes on and is parked, so that the backlog of one slow aggregate cannot fill the prefetch window.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The completion signal of the last event in flight, for each aggregate.
#[derive(Debug, Clone, Default)]
pub struct AggregateQueues(Arc<Mutex<HashMap<AggregateId, Arc<CancellationToken>>>>);

/// A place in the queue of an aggregate. Dropping it admits the next event.
pub struct Ticket {
    queues: AggregateQueues,
    aggregate: AggregateId,
    previous: Option<Arc<CancellationToken>>,
    done: Arc<CancellationToken>,
}

impl AggregateQueues {
    pub fn enqueue(&self, aggregate: &AggregateId) -> Ticket {
        let done = Arc::default();
        let previous = lock(&self.0).insert(aggregate.clone(), Arc::clone(&done));
        Ticket { queues: self.clone(), aggregate: aggregate.clone(), previous, done }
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
        self.done.cancel();
        let mut queues = lock(&self.queues.0);
        if queues.get(&self.aggregate).is_some_and(|last| Arc::ptr_eq(last, &self.done)) {
            queues.remove(&self.aggregate);
        }
    }
}
