//! Ordering by key: an event waits in memory for the previous event of its aggregate, and for no
//! other event. This is the first step after the fetch.
//!
//! The waiting lines only save work. The order is enforced by the inbox, which parks an event that
//! comes too early, and which also works between instances. Without the lines, events 1 and 2 of
//! order 42 would often arrive in one pull and run concurrently. Event 2 would then be parked and
//! claimed again, although it only had to wait a few milliseconds.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex};
use std::time::Duration;

use tokio::sync::{Mutex as AsyncMutex, OwnedMutexGuard};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::inbox::InFlight;
use crate::event::AggregateId;
use crate::util::sync::lock;

/// How long an event waits in line. After this time the event goes on, and is parked if its
/// predecessor has still not taken effect. Otherwise the backlog of one slow aggregate could fill
/// the prefetch window, and stop all other aggregates.
const MAX_WAIT: Duration = Duration::from_secs(3);

/// The events in flight of one aggregate, in the order in which they may go on.
#[derive(Debug, Default)]
struct Line {
    /// Each event has a token that is cancelled when the event leaves the line.
    events: VecDeque<(Arc<InFlight>, CancellationToken)>,
    /// Held while an event of this aggregate is being set aside: see `lock_parking`.
    parking: Arc<AsyncMutex<()>>,
}

/// One waiting line for each aggregate that has an event in flight in this process.
#[derive(Debug, Clone, Default)]
pub struct WaitingLines(Arc<Mutex<HashMap<AggregateId, Line>>>);

/// A place in the waiting line of an aggregate. Dropping the ticket admits the next event, so the
/// line also moves on after an error or a panic.
pub struct Ticket {
    pub in_flight: Arc<InFlight>,
    lines: WaitingLines,
    previous: Option<CancellationToken>,
}

impl WaitingLines {
    pub fn join(&self, in_flight: InFlight) -> Ticket {
        let in_flight = Arc::new(in_flight);
        let mut lines = lock(&self.0);
        let line = lines.entry(in_flight.event.aggregate.clone()).or_default();
        let line = &mut line.events;
        // An event from the broker joins the end of the line. A parked event goes in front of the
        // events with higher sequences, because those events cannot take effect before it.
        let later = |_| {
            line.iter()
                .position(|(other, _)| other.event.sequence > in_flight.event.sequence)
        };
        let index = in_flight
            .parked
            .as_ref()
            .and_then(later)
            .unwrap_or(line.len());
        let previous = line
            .range(..index)
            .next_back()
            .map(|(_, done)| done.clone());
        line.insert(index, (Arc::clone(&in_flight), CancellationToken::new()));
        Ticket {
            in_flight,
            lines: self.clone(),
            previous,
        }
    }

    pub fn waiting(&self, aggregate: &AggregateId) -> Vec<Arc<InFlight>> {
        lock(&self.0)
            .get(aggregate)
            .into_iter()
            .flat_map(|line| &line.events)
            .map(|(in_flight, _)| Arc::clone(in_flight))
            .collect()
    }

    /// Waits until no other event of the aggregate is being parked.
    ///
    /// Events that arrive together also reach [`MAX_WAIT`] together. Without this mutex, each of
    /// those events would take a database connection only to wait for the aggregate's row, and the
    /// last events would hit the lock timeout.
    pub async fn lock_parking(&self, aggregate: &AggregateId) -> OwnedMutexGuard<()> {
        let parking = lock(&self.0)
            .get(aggregate)
            .map(|line| Arc::clone(&line.parking));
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
        let mut lines = lock(&self.lines.0);
        let Some(Line { events: line, .. }) = lines.get_mut(aggregate) else {
            return;
        };
        let index = line
            .iter()
            .position(|(in_flight, _)| Arc::ptr_eq(in_flight, &self.in_flight));
        if let Some((_, done)) = index.and_then(|index| line.remove(index)) {
            done.cancel();
        }
        if line.is_empty() {
            lines.remove(aggregate);
        }
    }
}
