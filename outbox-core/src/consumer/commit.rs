//! The transaction that records events in the inbox and applies their effects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::inbox::{self, InFlight};
use super::registry::{Called, Handlers, Route};
use crate::crash_point;
use crate::db::column;
use crate::handler::HandlerError;
use crate::outbox::Outbox;
use crate::outbox::barrier::Writer;
use crate::outbox::derived;
use crate::relay::wakeup::Wakeup;

/// How long a handler's statement waits for a lock. Other events wait with it, for its transaction or its connection,
/// so an event that meets a longer lock is retried later. It is below PostgreSQL's `deadlock_timeout`, so in a deadlock
/// with a request the handler gives way.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the inbox waits for the row of an aggregate. Another instance locks it while it parks a later event, which is
/// no reason to fail this one and repeat its call.
pub const INBOX_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// An event whose external call, if it has one, has returned.
#[derive(Clone)]
pub struct Ready {
    pub in_flight: Arc<InFlight>,
    /// `None` if its type has no handler.
    pub effect: Option<(Arc<Route>, Called)>,
}

/// The inbox of one subscription, and its handlers.
pub struct Committer {
    pub outbox: Outbox,
    pub consumer: String,
    pub handlers: Handlers,
    /// Notified when this instance has made a parked event due, or has scheduled one.
    pub parked_due: Wakeup,
}

impl Committer {
    /// Applies `batch` in one transaction. Returns for each event whether it was applied; if not, it is no longer the next one
    /// of its aggregate. `lock_timeout` is that of the handlers' statements.
    pub async fn commit(&self, batch: &[Ready], lock_timeout: Duration) -> Result<Vec<bool>, HandlerError> {
        let mut ids = HashSet::new();
        if !batch.iter().all(|ready| ids.insert(ready.in_flight.event.id)) {
            return Err("an event cannot share a transaction with its duplicate".into());
        }
        let mut tx = self.outbox.begin_as(Writer::Handler { lock_timeout: INBOX_LOCK_TIMEOUT }).await?;
        let recorded =
            inbox::record(&mut tx, &self.consumer, &column(batch, |ready| &*ready.in_flight), lock_timeout).await?;
        let is_recorded = |ready: &Ready| recorded.event_ids.contains(&ready.in_flight.event.id);
        let applied: Vec<&Ready> = batch.iter().filter(|ready| is_recorded(ready)).collect();
        let events = column(&applied, |ready| &*ready.in_flight.event);
        crash_point!("consumer.after_record");

        let prior = derived::PriorEffects::load(&mut tx, if recorded.follows_restore { &events } else { &[] }).await?;
        for route in &self.handlers.0 {
            let called: Vec<&Called> = applied
                .iter()
                .filter(|ready| !prior.is_resolved_by_operator(&ready.in_flight.event))
                .filter_map(|ready| ready.effect.as_ref().filter(|(own, _)| Arc::ptr_eq(own, route)))
                .map(|(_, called)| called)
                .collect();
            if !called.is_empty() {
                route.handler.handle(&mut tx, called, batch.len() > 1).await.map_err(|error| match error {
                    HandlerError::Reject(_) | HandlerError::Retry(_) if !prior.is_empty() => diverged(),
                    error => error,
                })?;
            }
        }
        if !prior.matches(tx.events.iter().map(|event| (event.id_seed, event.id))) {
            return Err(diverged());
        }
        crash_point!("consumer.after_effect");

        tx.commit().await?;
        crash_point!("consumer.after_commit");
        if recorded.has_successor {
            self.parked_due.notify();
        }
        Ok(batch.iter().map(is_recorded).collect())
    }
}

fn diverged() -> HandlerError {
    HandlerError::InDoubt("the event took effect before a restore, and its handler cannot repeat that effect: see outboxctl incidents list".into())
}
