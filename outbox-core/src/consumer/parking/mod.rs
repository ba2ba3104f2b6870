//! Sets aside an event that cannot take effect now. A parked event waits in `parked_events` for a
//! retry or for an earlier event, and a dead letter waits in `dead_letters` for an operator.
//!
//! Either way the database now holds the whole message, so the consumer can acknowledge the message
//! and go on with other aggregates. If the event stayed unacknowledged instead, enough waiting
//! events would fill the prefetch window and stop the consumer.

mod dead_letters;
mod followers;
pub(super) mod leases;
pub(super) mod parked_loop;
pub mod store;
mod unhandled;

use std::sync::Arc;
use std::time::Duration;

use sqlx::PgConnection;
use tokio_util::sync::CancellationToken;

use self::store::{ParkedReason, Wait};
use super::commit::{Committer, INBOX_LOCK_TIMEOUT};
use super::counters::{count_outcome, count_parked};
use super::inbox::{self, InFlight, ParkedState, Verdict};
use super::ordering::WaitingLines;
use super::step::{ConsumerError, Obstacle, Outcome, Step};
use super::subscription::Subscription;
use crate::db::incidents::{self, IncidentKind, LostRange};
use crate::db::with_db_timeout;
use crate::event::WireMessage;
use crate::outbox::barrier::Writer;
use crate::outbox::{Error, Transaction};

/// How long the transaction that stores a dead letter waits for the row of the aggregate. The
/// timeout is long because giving up is expensive: the message would be delivered again, and a call
/// that has failed for good would be repeated.
const DEAD_LETTER_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

pub struct Parking {
    pub committer: Arc<Committer>,
    pub subscription: Subscription,
    pub lines: WaitingLines,
    pub stopped: CancellationToken,
}

impl Parking {
    /// Parks the event or makes it a dead letter, in a transaction of its own. Returns
    /// [`Step::Attempt`] if the obstacle has gone in the meantime, for example because another
    /// instance has just applied the event's predecessor.
    pub async fn set_aside(
        &self,
        in_flight: &InFlight,
        obstacle: Obstacle,
    ) -> Result<Step, ConsumerError> {
        let _parking = self.lines.lock_parking(&in_flight.event.aggregate).await;
        // During the wait for the mutex, an earlier event may have parked this event too: see
        // `followers`. `process` then finds that outcome, and makes no further attempt.
        if in_flight.batch_outcome.get().is_some() {
            return Ok(Step::Attempt);
        }
        // Parking waits for its turn just as a commit does. Otherwise a healthy event behind 300
        // failing ones would also wait until all 300 are parked.
        let _permit = self
            .stopped
            .run_until_cancelled(self.committer.wait_for_connection(in_flight.is_retry()))
            .await
            .ok_or(ConsumerError::Stopped)?;
        // Another instance may have claimed the event by now. Parking the event again would end that
        // instance's lease, and a third call could start while the second one runs.
        let would_park = !matches!(obstacle, Obstacle::NotNext | Obstacle::DeadLetter { .. });
        if would_park
            && in_flight
                .lease()
                .is_some_and(|lease| lease.remaining().is_zero())
        {
            return Err(ConsumerError::LeaseNotRenewed);
        }
        with_db_timeout(self.decide_under_lock(in_flight, obstacle))
            .await
            .map_err(|error| ConsumerError::Database(error.into()))
    }

    /// Locks the aggregate, looks the event up again, and only then decides what becomes of the
    /// event. Without the lock:
    ///
    /// 1. This instance finds that event 2 has come too early.
    /// 2. Another instance applies event 1, and finds no parked successor to wake.
    /// 3. This instance parks event 2, which then waits for ever.
    ///
    /// With the lock, either event 2 is parked before step 2 looks for a successor, or this
    /// function sees that event 1 has taken effect.
    async fn decide_under_lock(
        &self,
        in_flight: &InFlight,
        obstacle: Obstacle,
    ) -> Result<Step, Error> {
        let Committer {
            outbox, consumer, ..
        } = &*self.committer;
        let event = &in_flight.event;
        let state = in_flight.state();
        let lock_timeout = match obstacle {
            Obstacle::DeadLetter { .. } => DEAD_LETTER_LOCK_TIMEOUT,
            _ => INBOX_LOCK_TIMEOUT,
        };
        let mut tx = outbox.begin_as(Writer::Inbox { lock_timeout }).await?;

        // The verdict under the lock overrides the obstacle. For example, a failed event needs no
        // retry if another instance has applied the event since.
        let obstacle = match inbox::lock(&mut tx, consumer, event).await?.verdict(event) {
            Verdict::Next => obstacle,
            Verdict::OutOfOrder => return self.park(tx, in_flight, state, Wait::Predecessor).await,
            Verdict::AlreadyDone(outcome) => {
                store::delete(&mut tx, consumer, event.id).await?;
                tx.commit().await?;
                return Ok(Step::Done(outcome));
            }
            Verdict::Conflict(reason) => {
                self.report_conflict(&mut tx, &in_flight.message).await?;
                Obstacle::DeadLetter {
                    attempts: state.attempts,
                    reason,
                }
            }
        };
        match obstacle {
            // The event came too early for its attempt, but its predecessor has taken effect since.
            Obstacle::NotNext => {
                tx.commit().await?;
                Ok(Step::Attempt)
            }
            Obstacle::Retry {
                attempts,
                delay,
                error,
            } => {
                let state = ParkedState {
                    attempts,
                    failures: state.failures + 1,
                    ..state
                };
                self.park(tx, in_flight, state, Wait::Delay(delay, Some(&error)))
                    .await
            }
            Obstacle::Paused { delay, error } => {
                let failures = state.failures + i32::from(error.is_some());
                let wait = Wait::Pause(delay, error.as_deref());
                self.park(tx, in_flight, ParkedState { failures, ..state }, wait)
                    .await
            }
            Obstacle::Postpone(delay) => {
                self.park(tx, in_flight, state, Wait::Delay(delay, None))
                    .await
            }
            Obstacle::NoHandler => self.park(tx, in_flight, state, Wait::Handler).await,
            Obstacle::OtherFilter(filter) => {
                self.park(tx, in_flight, state, Wait::Filter(&filter)).await
            }
            Obstacle::DeadLetter { attempts, reason } => {
                self.dead_letter(tx, in_flight, attempts, &reason).await
            }
        }
    }

    /// Parks the event and commits.
    async fn park(
        &self,
        mut tx: Transaction,
        in_flight: &InFlight,
        state: ParkedState,
        wait: Wait<'_>,
    ) -> Result<Step, Error> {
        let committer = &*self.committer;
        let consumer = &committer.consumer;
        let event = &in_flight.event;
        let reason = store::park(&mut tx, consumer, in_flight, state, wait).await?;
        let followers = followers::park_followers(&mut tx, consumer, event, &self.lines).await?;
        tx.commit().await?;

        count_parked(committer, event, reason);
        for follower in followers {
            let _ = follower.batch_outcome.set(Outcome::Parked);
            count_parked(committer, &follower.event, ParkedReason::Gap);
            count_outcome(committer, Outcome::Parked, Some(&follower.event));
        }
        // Our own loop cannot take an event that waits for anything else.
        if matches!(wait, Wait::Delay(..) | Wait::Pause(..)) {
            committer.wake_parked_loop.notify();
        }
        Ok(Step::Done(Outcome::Parked))
    }

    /// Makes the event a dead letter and commits.
    async fn dead_letter(
        &self,
        mut tx: Transaction,
        InFlight { message, event, .. }: &InFlight,
        attempts: i32,
        reason: &str,
    ) -> Result<Step, Error> {
        let subscription = &self.subscription;
        let consumer = &subscription.durable;
        dead_letters::insert(
            &mut *tx,
            subscription,
            message,
            Some(event),
            attempts,
            reason,
        )
        .await?;
        store::delete(&mut tx, consumer, event.id).await?;
        store::clear_missing_predecessor(&mut tx, consumer, event).await?;
        tx.commit().await?;
        Ok(Step::Done(Outcome::Dead))
    }

    /// Stores a message that cannot be read as a dead letter. Such a message belongs to no
    /// aggregate, so there is no row to lock.
    pub async fn dead_letter_malformed(
        &self,
        message: &WireMessage,
        reason: &str,
    ) -> Result<Outcome, ConsumerError> {
        let outbox = &self.committer.outbox;
        let _permit = outbox.single_event_connections.acquire(false).await;
        let insert = dead_letters::insert(&outbox.db, &self.subscription, message, None, 0, reason);
        with_db_timeout(insert).await?;
        count_outcome(&self.committer, Outcome::Dead, None);
        Ok(Outcome::Dead)
    }

    /// Opens an incident, because two different events have the same sequence. That usually means
    /// that their producer has lost data, for example in a restore, and an operator must know about
    /// the loss.
    async fn report_conflict(
        &self,
        tx: &mut PgConnection,
        message: &WireMessage,
    ) -> sqlx::Result<()> {
        let at = message.stream_sequence.unwrap_or_default();
        incidents::open(
            tx,
            IncidentKind::EventConflict,
            &self.subscription.stream.name,
            Some(&self.subscription.durable),
            LostRange::new(at, at),
        )
        .await?;
        Ok(())
    }
}
