//! The transaction in which events take effect. This is the last step before the ack.
//!
//! The transaction first records the events in the inbox, and then runs their handlers. Because the
//! record and the handlers' changes commit together, a crash leaves both or neither. A redelivered
//! event is then either recognised as a duplicate, or applied for the first time.
//!
//! Events of different aggregates usually share one transaction, so that they pay for one commit.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::Duration;

use super::handlers::{CallResult, Handlers, Route};
use super::inbox::{self, InFlight};
use super::step::{Obstacle, Outcome, Step};
use crate::crash_point;
use crate::db::column;
use crate::handler::HandlerError;
use crate::outbox::barrier::Writer;
use crate::outbox::derived::PriorEffects;
use crate::outbox::{Outbox, Transaction};
use crate::util::wakeup::Wakeup;

/// How long a handler's statement waits for a lock. While the handler waits, other events wait too,
/// because they share its transaction or need its connection. So an event that meets a longer lock
/// fails, and is retried later.
///
/// The value is below PostgreSQL's `deadlock_timeout`. If a handler and a request deadlock, the
/// handler therefore gives way and the request succeeds.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the inbox waits for an aggregate's row in `inbox_sequences`. Another instance locks
/// that row while it parks a later event of the aggregate. Such a lock is no reason to fail this
/// event and to repeat its external call, so this timeout is longer than that of the handlers.
pub const INBOX_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

/// An event that is ready to commit: its external call, if it has one, has returned.
#[derive(Clone)]
pub struct CalledEvent {
    pub in_flight: Arc<InFlight>,
    /// The event's handler and the result of the handler's call, or `None` if the event's type has
    /// no handler.
    pub effect: Option<(Arc<Route>, CallResult)>,
    /// The database epoch that was read before the external call, or `None` if the event has no
    /// such call.
    pub epoch_of_call: Option<String>,
}

impl CalledEvent {
    fn called_for(&self, route: &Arc<Route>) -> Option<&CallResult> {
        let (own, called) = self.effect.as_ref()?;
        Arc::ptr_eq(own, route).then_some(called)
    }
}

/// Commits the events of one subscription: records them in the inbox, and runs their handlers.
pub struct Committer {
    pub outbox: Outbox,
    pub consumer: String,
    pub handlers: Handlers,
    /// Notified when this instance has made a parked event due, or has scheduled one.
    pub wake_parked_loop: Wakeup,
}

impl Committer {
    /// Applies `batch` in one transaction, and returns the next step of each event, in the order of
    /// `batch`. `lock_timeout` limits how long the handlers' statements wait for a lock.
    ///
    /// An event is done, unless it is no longer the next one of its aggregate. That happens if,
    /// since the lookup, another instance has applied the same event or a different event under the
    /// same sequence. If any handler fails, the whole transaction rolls back.
    pub async fn commit(
        &self,
        batch: &[CalledEvent],
        lock_timeout: Duration,
    ) -> Result<Vec<Step>, HandlerError> {
        let mut ids = HashSet::new();
        if !batch
            .iter()
            .all(|event| ids.insert(event.in_flight.event.id))
        {
            return Err("an event cannot share a transaction with its duplicate".into());
        }
        let mut tx = self
            .outbox
            .begin_as(Writer::Handler {
                lock_timeout: INBOX_LOCK_TIMEOUT,
            })
            .await?;

        // The record comes before the effect, because the record locks each aggregate. A concurrent
        // duplicate therefore waits here, before its handler has run, and then finds that the event
        // is no longer the next one.
        let in_flight = column(batch, |event| &*event.in_flight);
        let advanced = inbox::record(&mut tx, &self.consumer, &in_flight, lock_timeout).await?;
        let is_applied =
            |event: &CalledEvent| advanced.event_ids.contains(&event.in_flight.event.id);
        let applied: Vec<&CalledEvent> = batch.iter().filter(|event| is_applied(event)).collect();
        crash_point!("consumer.after_record");
        ensure_same_epoch(&applied, &advanced.database_epoch)?;

        let mut prior = PriorEffects::default();
        if advanced.follows_restore {
            prior = PriorEffects::load(&mut tx, &column(&applied, |event| &*event.in_flight.event))
                .await?;
        }
        self.run_handlers(&mut tx, &applied, &prior, batch.len() > 1)
            .await?;
        crash_point!("consumer.after_effect");

        tx.commit().await?;
        crash_point!("consumer.after_commit");
        if advanced.has_successor {
            self.wake_parked_loop.notify();
        }
        let next_step = |event| {
            if is_applied(event) {
                Step::Done(Outcome::Applied)
            } else {
                Step::SetAside(Obstacle::NotNext)
            }
        };
        Ok(batch.iter().map(next_step).collect())
    }

    /// Runs each handler on the events of its type. `is_shared` is true if the batch has more than
    /// one event.
    ///
    /// `prior` is empty except after a restore. It then holds the events that these handlers had
    /// published before the restore, and that the handlers must now append again: see `derived`.
    async fn run_handlers(
        &self,
        tx: &mut Transaction,
        events: &[&CalledEvent],
        prior: &PriorEffects,
        is_shared: bool,
    ) -> Result<(), HandlerError> {
        for route in self.handlers.routes() {
            let called: Vec<&CallResult> = events
                .iter()
                .filter(|event| !prior.is_repaired(&event.in_flight.event))
                .filter_map(|event| event.called_for(route))
                .collect();
            if called.is_empty() {
                continue;
            }
            match route.handler.handle(tx, called, is_shared).await {
                // The event took effect before the restore, and other services may have seen that
                // effect. So the event must not end as a dead letter.
                Err(HandlerError::Reject(_) | HandlerError::Retry(_)) if !prior.is_empty() => {
                    return Err(diverged());
                }
                // The database has lost rows, and a repair may still bring them back. The handler
                // may have rejected the event only because such a row is missing.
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
fn ensure_same_epoch(events: &[&CalledEvent], current_epoch: &str) -> Result<(), HandlerError> {
    let mut epochs = events
        .iter()
        .filter_map(|event| event.epoch_of_call.as_deref());
    if epochs.all(|epoch| epoch == current_epoch) {
        return Ok(());
    }
    Err(HandlerError::InDoubt(
        "the database has restarted or was restored between the call and its commit".into(),
    ))
}

/// The error for a handler that cannot repeat what it did before a restore. The error is `InDoubt`,
/// so the event is retried without ever becoming a dead letter.
fn diverged() -> HandlerError {
    HandlerError::InDoubt("the event took effect before a restore, and its handler cannot repeat that effect: see outboxctl incidents list".into())
}
