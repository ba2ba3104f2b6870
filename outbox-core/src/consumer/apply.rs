//! Step 4 of a delivery: one transaction for the effects of events and for all that the inbox records of them.

use std::collections::HashSet;
use std::panic::AssertUnwindSafe;
use std::time::{Duration, Instant};

use futures::FutureExt;
use sqlx::PgTransaction;
use uuid::Uuid;

use super::dead_letters::{self, DeadLetter};
use super::delivery::Consumer;
use super::inbox::{self, AggregateState};
use super::item::{ConsumerError, Delivery, Item, Panicked, Step, ids_of};
use super::parking::{self, Parked};
use crate::crash_point;
use crate::database::{Fault, SecondTry, check_open, with_db_timeout};
use crate::event::Envelope;
use crate::handler::{BatchHandler, HandlerError};
use crate::losses::{IncidentKind, Lost, record_loss};
use crate::recall::forgotten;

/// While every event fails, the consumer tries the others for at most this time. Then it delivers the batch again.
const LOOKS_FOR: Duration = Duration::from_secs(5);

impl<H: BatchHandler> Consumer<H> {
    /// Applies events of different aggregates together. If that fails, applies each one alone, so that a poison
    /// event does not stop its neighbours. Returns how many parked events became due.
    pub(super) async fn apply_or_set_aside(&self, items: &mut [Item<'_, H>]) -> Result<u64, ConsumerError> {
        let begun = Instant::now();
        match (self.try_to_apply(items).await, items) {
            (Ok(woken), _) => Ok(woken),
            // After an interruption too, because this event may cause one each time. If the database does not reply, the
            // consumer cannot park the event either.
            (Err(error), [item]) => self.set_aside_failed(item, error, begun, false).await,
            // Its messages come again in smaller parts. Parked events must not wait for one that is interrupted each time.
            (Err(error), items) if is_interruption(&error) && items.iter().any(|item| item.parked.is_none()) => {
                Err(error.into())
            }
            (Err(_), items) => self.apply_each(items).await,
        }
    }

    async fn apply_each(&self, items: &mut [Item<'_, H>]) -> Result<u64, ConsumerError> {
        let begun = Instant::now();
        let (mut woken, mut handled_types, mut failed) = (0, HashSet::new(), Vec::new());
        // In random order, so that an event that fails slowly is not the first one again.
        fastrand::shuffle(items);
        for item in items {
            match self.try_to_apply(std::slice::from_mut(item)).await {
                Ok(due) => {
                    woken += due;
                    if item.is_handled() {
                        handled_types.insert(item.envelope.event_type.clone());
                    }
                }
                Err(error) if is_interruption(&error) && item.parked.is_none() => return Err(error.into()),
                // Two events failed slowly and none succeeded, so perhaps all fail.
                Err(error) if handled_types.is_empty() && !failed.is_empty() && begun.elapsed() > LOOKS_FOR => {
                    return Err(error.into());
                }
                Err(error) => failed.push((item, error)),
            }
        }
        for (item, mut error) in failed {
            let is_another_handled = handled_types.contains(&item.envelope.event_type);
            if is_another_handled && !matches!(error, HandlerError::Reject(_)) {
                // Once more, because an outage may have ended since.
                match self.try_to_apply(std::slice::from_mut(item)).await {
                    Ok(due) => {
                        woken += due;
                        continue;
                    }
                    Err(again) => error = again,
                }
            }
            woken += self.set_aside_failed(item, error, begun, is_another_handled).await?;
        }
        Ok(woken)
    }

    /// A database that came back from a backup may lack the rows that this event changed. The handler then rejects the
    /// event, although it took effect before. `outboxctl recover` lists those rows.
    async fn excuse_if_its_effect_is_forgotten(&self, item: &mut Item<'_, H>) -> Result<(), ConsumerError> {
        let is_rejected = matches!(item.step, Step::Rejected { .. });
        if is_rejected && with_db_timeout(forgotten::has_effect_of(&self.db, &item.envelope)).await? {
            item.step = Step::WithoutEffect;
        }
        Ok(())
    }

    /// Parks an event that failed, or makes it a dead letter.
    async fn set_aside_failed(
        &self,
        item: &mut Item<'_, H>,
        error: HandlerError,
        begun: Instant,
        is_another_handled: bool,
    ) -> Result<u64, ConsumerError> {
        item.step = match error {
            HandlerError::Reject(reason) => Step::Rejected { attempts: item.attempts() + 1, reason },
            HandlerError::Retry(error) | HandlerError::Undecided(error) => {
                self.database.judge(item, &*error, begun, is_another_handled, true, &self.config)
            }
        };
        self.excuse_if_its_effect_is_forgotten(item).await?;
        Ok(self.try_to_apply(std::slice::from_mut(item)).await?)
    }

    async fn try_to_apply(&self, items: &mut [Item<'_, H>]) -> Result<u64, HandlerError> {
        let begun = Instant::now();
        let mut second_try = SecondTry::default();
        loop {
            match with_db_timeout(self.apply(items)).await {
                Ok(woken) => {
                    let handled = items.iter().filter(|item| item.is_handled()).map(|item| &item.envelope);
                    self.database.record_handled(handled, begun);
                    return Ok(woken);
                }
                Err(error) if second_try.is_due(error.fault()) => {}
                failed => return failed,
            }
        }
    }

    /// One transaction.
    async fn apply(&self, items: &mut [Item<'_, H>]) -> Result<u64, HandlerError> {
        if items.iter().all(Item::changes_nothing) {
            return Ok(0);
        }
        for item in items.iter_mut().filter(|item| matches!(item.step, Step::Waits(_) | Step::Missing { .. })) {
            // The transaction that decided this has rolled back, and the gap may have closed since.
            item.step = Step::Early;
        }
        let mut tx = self.db.begin().await?;
        let states = self.lock(&mut tx, items).await?;
        self.record(&mut tx, items).await?;
        crash_point!("consumer.after_record");
        self.apply_effects(&mut tx, items).await?;
        crash_point!("consumer.after_effect");
        let mut woken = self.advance_aggregates(&mut tx, items, &states).await?;
        woken += self.judge_early_ones(&mut tx, items, &states).await?;
        self.set_aside(&mut tx, items).await?;
        tx.commit().await?;
        crash_point!("consumer.after_commit");

        items.iter().for_each(Item::report_set_aside);
        // Only a handler appends events.
        if items.iter().any(Item::is_handled)
            && let Some(wakeup) = &self.wakeup
        {
            wakeup.notify();
        }
        Ok(woken)
    }

    /// Locks the aggregates and looks at their states once more: since step 2, another instance may have applied an
    /// event, or the database may have come back from a backup. Returns the state of each event's aggregate, and `None`
    /// if the aggregate is new.
    async fn lock(
        &self,
        tx: &mut PgTransaction<'_>,
        items: &mut [Item<'_, H>],
    ) -> Result<Vec<Option<AggregateState>>, sqlx::Error> {
        let envelopes: Vec<&Envelope> = items.iter().map(|item| &item.envelope).collect();
        let takes_effect: Vec<bool> = items.iter().map(Item::takes_effect).collect();
        let states = inbox::lock(tx, self.name(), &envelopes, &takes_effect).await?;
        for (item, state) in std::iter::zip(items, &states) {
            let state = state.unwrap_or_default();
            if state.has_passed(&item.envelope) && !matches!(item.step, Step::Settled(_)) {
                let conflict = state.conflict(&item.envelope);
                // Another instance may have applied this very event since step 2.
                let is_duplicate = conflict.is_none() || inbox::is_processed(tx, self.name(), item.envelope.id).await?;
                item.step = match conflict {
                    Some(reason) if !is_duplicate => Step::Conflicts { reason },
                    _ => Step::Settled(Delivery::Duplicate),
                };
            } else if item.takes_effect() && item.envelope.aggregate.sequence > state.last_sequence + 1 {
                item.step = Step::Early;
            }
        }
        Ok(states)
    }

    async fn record(&self, tx: &mut PgTransaction<'_>, items: &mut [Item<'_, H>]) -> Result<(), sqlx::Error> {
        let new = inbox::record(tx, self.name(), &ids_of(items, Item::takes_effect)).await?;
        for item in items.iter_mut().filter(|item| item.takes_effect()) {
            if !new.contains(&item.envelope.id) {
                item.step = Step::Settled(Delivery::Duplicate);
            }
        }
        Ok(())
    }

    async fn apply_effects(&self, tx: &mut PgTransaction<'_>, items: &[Item<'_, H>]) -> Result<(), HandlerError> {
        let events: Vec<_> = items.iter().filter_map(Item::incoming).collect();
        if events.is_empty() {
            return Ok(());
        }
        let applying = AssertUnwindSafe(self.handler.apply(tx, &events)).catch_unwind();
        applying.await.unwrap_or_else(|_panic| Err(Panicked.into()))?;
        Ok(check_open(tx)?)
    }

    /// `lock` has already recorded a new aggregate's first event. No parked event waits behind it: parking creates the
    /// row.
    ///
    /// The statement runs even if it advances nothing, because it fails if the handler ignored a failed statement.
    /// Otherwise PostgreSQL would roll back at the commit, and the client would report success.
    async fn advance_aggregates(
        &self,
        tx: &mut PgTransaction<'_>,
        items: &[Item<'_, H>],
        states: &[Option<AggregateState>],
    ) -> Result<u64, sqlx::Error> {
        let known = std::iter::zip(items, states).filter(|(_, state)| state.is_some()).map(|(item, _)| item);
        let applied: Vec<&Envelope> = known.filter(|item| item.takes_effect()).map(|item| &item.envelope).collect();
        inbox::advance(tx, self.name(), &applied).await
    }

    /// Decides how long each early event waits. Returns how many of them are due at once.
    async fn judge_early_ones(
        &self,
        tx: &mut PgTransaction<'_>,
        items: &mut [Item<'_, H>],
        states: &[Option<AggregateState>],
    ) -> Result<u64, sqlx::Error> {
        let mut due = 0;
        for (item, state) in std::iter::zip(items, states) {
            if matches!(item.step, Step::Early) {
                item.step = self.wait_for_gap(tx, item, state.unwrap_or_default().last_sequence).await?;
                due += u64::from(matches!(item.step, Step::Waits(wait) if wait.is_zero()));
            }
        }
        Ok(due)
    }

    /// An early event waits until the gap before it closes, at most for the gap deadline. The deadline does not
    /// count while an earlier event is parked or a dead letter, because the event is then not lost.
    async fn wait_for_gap(
        &self,
        tx: &mut PgTransaction<'_>,
        item: &Item<'_, H>,
        last: i64,
    ) -> Result<Step<H::Event, H::Prepared>, sqlx::Error> {
        let envelope = &item.envelope;
        // The gap has closed since step 2. This pass cannot apply the event, because it is not prepared.
        if envelope.aggregate.sequence == last + 1 {
            return Ok(Step::Waits(Duration::ZERO));
        }
        let is_overdue = item.parked.is_some_and(|parked| parked.is_overdue);
        if !is_overdue || parking::holds_earlier_event(tx, self.name(), envelope).await? {
            return Ok(Step::Waits(self.config.gap_deadline));
        }
        if self.config.allow_initial_gap && last == 0 {
            inbox::accept_gap(tx, self.name(), envelope).await?;
            return Ok(Step::Waits(Duration::ZERO));
        }
        Ok(Step::Missing { reason: format!("event {} of its aggregate is missing", last + 1) })
    }

    /// Two events under one sequence: the producer's database forgot the first one and gave its sequence away again.
    async fn record_conflicts(&self, tx: &mut PgTransaction<'_>, items: &[Item<'_, H>]) -> Result<(), sqlx::Error> {
        let conflicts = items.iter().filter(|item| matches!(item.step, Step::Conflicts { .. }));
        // A parked event no longer has its position.
        let position =
            |item: &Item<'_, H>| item.message.position.as_ref().map_or(0, |position| position.sequence as i64);
        let positions: Vec<i64> = conflicts.map(position).collect();
        let (Some(first), Some(last)) = (positions.iter().min(), positions.iter().max()) else { return Ok(()) };
        let lost = Lost { first_sequence: *first, last_sequence: *last, events: positions.len() as i64 };
        record_loss(&mut **tx, IncidentKind::EventConflict, &self.subscription.stream.name, lost).await
    }

    /// Parks events, stores dead letters, and unparks the events that no longer wait. If another instance parks one of
    /// them at this moment, that event is a duplicate when it becomes due.
    async fn set_aside(&self, tx: &mut PgTransaction<'_>, items: &[Item<'_, H>]) -> Result<(), sqlx::Error> {
        self.record_conflicts(tx, items).await?;
        let parked: Vec<Parked<'_>> = items.iter().filter_map(Item::to_park).collect();
        let dead: Vec<DeadLetter<'_>> = items.iter().filter_map(Item::dead_letter).collect();
        let done: Vec<Uuid> = ids_of(items, Item::leaves_the_parked_ones);
        parking::park(tx, self.name(), &parked).await?;
        dead_letters::dead_letter(tx, self.name(), &dead).await?;
        parking::unpark_dead(tx, self.name(), &ids_of(items, Item::was_dead)).await?;
        parking::unpark(tx, self.name(), &done).await
    }
}

/// An interruption says nothing about the events.
fn is_interruption(error: &HandlerError) -> bool {
    error.fault() == Some(Fault::Interruption)
}
