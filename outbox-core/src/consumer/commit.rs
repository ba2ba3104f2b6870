//! The transaction that records events in the inbox and applies their effects.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::inbox::{self, InFlight};
use super::registry::{Called, Handlers, Route};
use crate::crash_point;
use crate::db::column;
use crate::handler::HandlerError;
use crate::outbox::barrier::Writer;
use crate::outbox::derived::PriorEffects;
use crate::outbox::{Outbox, Transaction};
use crate::relay::wakeup::Wakeup;

/// How long a handler's statement waits for a lock. Other events wait with it, for its transaction
/// or its connection, so an event that meets a longer lock is retried later. It is below
/// PostgreSQL's `deadlock_timeout`, so in a deadlock with a request the handler gives way.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the inbox waits for the row of an aggregate. Another instance locks it while it parks a
/// later event, which is no reason to fail this one and repeat its call.
pub const INBOX_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// An event whose external call, if it has one, has returned.
#[derive(Clone)]
pub struct Ready {
    pub in_flight: Arc<InFlight>,
    /// `None` if its type has no handler.
    pub effect: Option<(Arc<Route>, Called)>,
    /// The database epoch before the external call; `None` if the event has no such call.
    pub epoch_of_call: Option<String>,
}

impl Ready {
    fn called_for(&self, route: &Arc<Route>) -> Option<&Called> {
        let (own, called) = self.effect.as_ref()?;
        Arc::ptr_eq(own, route).then_some(called)
    }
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
    /// Applies `batch` in one transaction. Returns for each event whether it was applied; if not,
    /// it is no longer the next one of its aggregate. `lock_timeout` is that of the handlers'
    /// statements.
    pub async fn commit(
        &self,
        batch: &[Ready],
        lock_timeout: Duration,
    ) -> Result<Vec<bool>, HandlerError> {
        let mut ids = HashSet::new();
        if !batch
            .iter()
            .all(|ready| ids.insert(ready.in_flight.event.id))
        {
            return Err("an event cannot share a transaction with its duplicate".into());
        }
        let mut tx = self
            .outbox
            .begin_as(Writer::Handler {
                lock_timeout: INBOX_LOCK_TIMEOUT,
            })
            .await?;

        // The record comes before the effect. It takes the lock on each aggregate, so a concurrent
        // duplicate waits here, and then finds that its event is no longer the next one.
        let in_flight = column(batch, |ready| &*ready.in_flight);
        let recorded = inbox::record(&mut tx, &self.consumer, &in_flight, lock_timeout).await?;
        let is_recorded = |ready: &Ready| recorded.event_ids.contains(&ready.in_flight.event.id);
        let applied: Vec<&Ready> = batch.iter().filter(|ready| is_recorded(ready)).collect();
        crash_point!("consumer.after_record");
        ensure_same_epoch(&applied, &recorded.database_epoch)?;

        let mut prior = PriorEffects::default();
        if recorded.follows_restore {
            prior = PriorEffects::load(&mut tx, &column(&applied, |ready| &*ready.in_flight.event))
                .await?;
        }
        self.run_handlers(&mut tx, &applied, &prior, batch.len() > 1)
            .await?;
        crash_point!("consumer.after_effect");

        tx.commit().await?;
        crash_point!("consumer.after_commit");
        if recorded.has_successor {
            self.parked_due.notify();
        }
        Ok(batch.iter().map(is_recorded).collect())
    }

    /// Gives each handler its events. `prior` is empty except after a restore: see `derived`.
    async fn run_handlers(
        &self,
        tx: &mut Transaction,
        events: &[&Ready],
        prior: &PriorEffects,
        is_shared: bool,
    ) -> Result<(), HandlerError> {
        for route in self.handlers.routes() {
            let called: Vec<&Called> = events
                .iter()
                .filter(|ready| !prior.is_repaired(&ready.in_flight.event))
                .filter_map(|ready| ready.called_for(route))
                .collect();
            if called.is_empty() {
                continue;
            }
            match route.handler.handle(tx, called, is_shared).await {
                // The event has taken effect once, so it must not end as a dead letter.
                Err(HandlerError::Reject(_) | HandlerError::Retry(_)) if !prior.is_empty() => {
                    return Err(diverged());
                }
                // The handler may miss a row that is about to come back.
                Err(HandlerError::Reject(reason)) if self.outbox.barrier.expects_repairs() => {
                    let reason =
                        format!("{reason}; the database may lack changes, so the event is retried");
                    return Err(HandlerError::InDoubt(reason.into()));
                }
                result => result?,
            }
        }
        if !prior.matches(tx.events.iter().map(|event| (event.id_seed, event.id))) {
            return Err(diverged());
        }
        Ok(())
    }
}

/// Fails if the database may have been restored since one of the calls, so that the event is retried.
/// Without this check:
///
/// 1. A handler commits a row that says "refund order 42", and calls its payment provider.
/// 2. An operator restores a backup from before that row.
/// 3. The provider has not completed the refund, and the event commits in the restored database.
/// 4. No row says that the money must go back, so nothing asks the provider again.
fn ensure_same_epoch(events: &[&Ready], current_epoch: &str) -> Result<(), HandlerError> {
    let mut epochs = events
        .iter()
        .filter_map(|ready| ready.epoch_of_call.as_deref());
    if epochs.all(|epoch| epoch == current_epoch) {
        return Ok(());
    }
    Err(HandlerError::InDoubt(
        "the database has restarted or was restored between the call and its commit".into(),
    ))
}

fn diverged() -> HandlerError {
    HandlerError::InDoubt("the event took effect before a restore, and its handler cannot repeat that effect: see outboxctl incidents list".into())
}
