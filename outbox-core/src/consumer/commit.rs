//! The transaction in which events take effect. This is the last step before the ack.
//!
//! The transaction first records the events in the inbox, and then runs their handlers. Because the
//! record and the handlers' changes commit together, a crash leaves both or neither. A redelivered
//! event is then either recognised as a duplicate, or applied for the first time.
//!
//! The code takes a batch of events, but by default an event with a handler is alone in its batch.
//! With `Handlers::with_shared_transactions`, a batch has events of many aggregates, which then pay
//! for one commit. A batch of ignored events has only the record.

use std::collections::HashSet;
use std::time::{Duration, Instant};

use sqlx::pool::PoolConnection;
use sqlx::{PgConnection, Postgres};

use super::batching::distance::Distance;
use super::called_event::CalledEvent;
use super::handlers::{CallResult, Handlers};
use super::inbox::{self, Advanced};
use super::restore_guard::RestoreGuard;
use super::step::{Obstacle, Outcome, Step};
use crate::crash_point;
use crate::handler::HandlerError;
use crate::outbox::barrier::Writer;
use crate::outbox::{Outbox, Transaction};
use crate::util::bulkhead::Bulkhead;
use crate::util::wakeup::Wakeup;

/// How long a handler's statement waits for a lock. While the handler waits, other events wait too,
/// because they need its connection or share its transaction. So an event that meets a longer lock
/// fails, and is retried later.
///
/// The value is below PostgreSQL's `deadlock_timeout`. If a handler and a request deadlock, the
/// handler therefore gives way and the request succeeds.
pub const LOCK_TIMEOUT: Duration = Duration::from_millis(250);

/// How long the inbox waits for an aggregate's row in `inbox_sequences`. Another instance locks
/// that row while it parks a later event of the aggregate. Such a lock is no reason to fail this
/// event and to repeat its external call, so this timeout is longer than that of the handlers.
/// `inbox::record` repeats the value.
pub const INBOX_LOCK_TIMEOUT: Duration = Duration::from_secs(1);

const WRITER: Writer = Writer::Handler {
    lock_timeout: INBOX_LOCK_TIMEOUT,
};

/// Commits the events of one subscription: records them in the inbox, and runs their handlers.
pub struct Committer {
    pub outbox: Outbox,
    pub consumer: String,
    pub handlers: Handlers,
    /// Notified when this instance has made a parked event due, or has scheduled one.
    pub wake_parked_loop: Wakeup,
    pub distance: Distance,
    /// Limits how many events of this subscription hold a connection or queue for one. All
    /// subscriptions share that queue. Without this limit, the rebuild of a projection would keep 500
    /// events in it, and each event of another subscription would wait behind them all.
    turns: Bulkhead,
}

impl Committer {
    pub fn new(outbox: Outbox, consumer: String, handlers: Handlers) -> Self {
        Self {
            turns: outbox.single_event_connections.of_same_size(),
            outbox,
            consumer,
            handlers,
            wake_parked_loop: Wakeup::default(),
            distance: Distance::default(),
        }
    }

    /// Waits until an event may have a transaction of its own. The event takes a turn of its
    /// subscription and then a connection, and keeps both until you drop the returned value.
    pub async fn wait_for_connection(&self, is_retry: bool) -> impl Send {
        let turn = self.turns.acquire(is_retry).await;
        let connection = self.outbox.single_event_connections.acquire(is_retry).await;
        (connection, turn)
    }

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
        let advanced = if batch.iter().any(|event| event.effect.is_some()) {
            self.record_and_handle(batch, lock_timeout).await?
        } else {
            self.record_only(batch, lock_timeout).await?
        };
        crash_point!("consumer.after_commit");
        if advanced.has_successor {
            self.wake_parked_loop.notify();
        }
        let next_step = |event: &CalledEvent| {
            if advanced.event_ids.contains(&event.in_flight.event.id) {
                Step::Done(Outcome::Applied)
            } else {
                Step::SetAside(Obstacle::NotNext)
            }
        };
        Ok(batch.iter().map(next_step).collect())
    }

    async fn record_and_handle(
        &self,
        batch: &[CalledEvent],
        lock_timeout: Duration,
    ) -> Result<Advanced, HandlerError> {
        let started_at = Instant::now();
        let mut tx = self.outbox.begin_as(WRITER).await?;
        self.distance.note(started_at.elapsed());

        // The record comes before the effect, because the record locks each aggregate. A concurrent
        // duplicate therefore waits here, before its handler has run, and then finds that the event
        // is no longer the next one.
        let advanced = self.record(&mut tx, batch, lock_timeout).await?;
        let is_applied =
            |event: &&CalledEvent| advanced.event_ids.contains(&event.in_flight.event.id);
        let applied: Vec<&CalledEvent> = batch.iter().filter(is_applied).collect();
        crash_point!("consumer.after_record");

        // Unless the database was restored a moment ago, the guard changes nothing.
        let guard = RestoreGuard::check(&mut tx, &advanced.restore, &applied).await?;
        let events = guard.still_to_apply(applied);
        let result = self.run_handlers(&mut tx, &events, batch.len() > 1).await;
        guard.verify(&tx, result)?;
        crash_point!("consumer.after_effect");

        tx.commit().await?;
        Ok(advanced)
    }

    /// Ignored events have no effect, so their record is a whole transaction, and needs no `BEGIN`. Like
    /// a lookup, it runs with the settings of its session.
    async fn record_only(
        &self,
        batch: &[CalledEvent],
        lock_timeout: Duration,
    ) -> Result<Advanced, HandlerError> {
        let record = |mut connection: PoolConnection<Postgres>| async move {
            self.record(&mut connection, batch, lock_timeout).await
        };
        let (advanced, _permit) = self.outbox.pass_barrier(WRITER, record).await?;
        Ok(advanced)
    }

    async fn record(
        &self,
        connection: &mut PgConnection,
        batch: &[CalledEvent],
        lock_timeout: Duration,
    ) -> sqlx::Result<Advanced> {
        let in_flight: Vec<_> = batch.iter().map(|event| &*event.in_flight).collect();
        let skipped = batch.iter().filter(|event| event.effect.is_none());
        let skipped = skipped.map(|event| event.in_flight.event.id).collect();
        inbox::record(
            connection,
            &self.consumer,
            &in_flight,
            skipped,
            lock_timeout,
        )
        .await
    }

    /// Runs each handler on the events of its type. `is_shared` is true if the batch has more than
    /// one event.
    async fn run_handlers(
        &self,
        tx: &mut Transaction,
        events: &[&CalledEvent],
        is_shared: bool,
    ) -> Result<(), HandlerError> {
        for route in self.handlers.routes() {
            let called: Vec<&CallResult> = events
                .iter()
                .filter_map(|event| event.called_for(route))
                .collect();
            if !called.is_empty() {
                route.handler.handle(tx, called, is_shared).await?;
            }
        }
        Ok(())
    }
}
