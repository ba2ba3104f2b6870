//! The path of one event, from the moment that the consumer has its message until the message may
//! be acknowledged. Events from the broker and events from `parked_events` both take this path:
//!
//! 1. Wait for the previous event of the same aggregate (`ordering`).
//! 2. Look the event up in the inbox, to see whether it is the next event of its aggregate.
//! 3. Make the handler's external call, if the handler has one. No transaction is open meanwhile.
//! 4. Record the event and apply its effect in one transaction (`commit`).
//!
//! An event that cannot take effect now goes to `parking`. The module `step` has a picture of the
//! possible ways. On a first reading you can skip `aggregate_batch`, which is a shortcut for a busy
//! aggregate.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use futures::future::BoxFuture;
use sqlx::PgPool;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::batching::aggregate_batch::AggregateBatches;
use super::called_event::CalledEvent;
use super::commit::{Committer, LOCK_TIMEOUT};
use super::counters::{self, count_outcome};
use super::handlers::{Handlers, Route};
use super::inbox::{self, InFlight, InboxState, ParkedClaim, Verdict};
use super::ordering::WaitingLines;
use super::parking::Parking;
use super::parking::leases::is_overdue;
use super::policy::{self, FailurePolicy};
use super::releases::other_filters;
use super::step::{ConsumerError, Obstacle, Outcome, Step};
use super::subscription::Subscription;
use crate::config::ConsumerConfig;
use crate::crash_point;
use crate::db::batcher::{BatchError, Batcher};
use crate::db::database_epoch::{EpochCache, EpochSource};
use crate::db::{acquire, on_live_connection, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::handler::HandlerError;
use crate::outbox::Outbox;
use crate::outbox::admission::Admission;
use crate::telemetry::{error_chain, metric};
use crate::util::sync::lock;
use crate::util::wakeup::Wakeup;

/// The lock timeout of an event that has already waited for a failed transaction, either as a part
/// of that transaction or in the queue for its connection. Without the shorter timeout:
///
/// 1. Somebody locks the rows that 300 events need.
/// 2. Each of those events holds one of seven connections for the whole `LOCK_TIMEOUT`.
/// 3. A healthy event behind them waits for ten seconds.
const SHORT_LOCK_TIMEOUT: Duration = Duration::from_millis(20);

/// Processes the events of one subscription. The fetch loop and the parked loop share one
/// processor.
pub(super) struct Processor {
    pub subscription: Subscription,
    pub config: ConsumerConfig,
    pub lines: WaitingLines,
    pub stopped: CancellationToken,
    committer: Arc<Committer>,
    policy: FailurePolicy,
    parking: Parking,
    lookups: Batcher<Arc<Envelope>, InboxState, sqlx::Error>,
    commits: Batcher<CalledEvent, Step, HandlerError>,
    aggregate_batches: AggregateBatches,
    epochs: Arc<EpochCache>,
    /// When a first attempt last failed after it had held its connection for `LOCK_TIMEOUT` or
    /// longer. The events that were waiting for a connection then get [`SHORT_LOCK_TIMEOUT`]. Any
    /// error counts, because a handler may turn a lock timeout into an error of its own.
    last_slow_failure: Mutex<Option<Instant>>,
}

impl Processor {
    pub fn new(
        outbox: Outbox,
        subscription: Subscription,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Self {
        let policy = FailurePolicy::new(&config, outbox.health.clone(), subscription.component());
        let connections = outbox.single_event_connections.total_limit();
        let epochs = Arc::new(EpochCache::new(outbox.db.clone()));
        let committer = Arc::new(Committer::new(
            outbox,
            subscription.durable.clone(),
            handlers,
        ));
        counters::start_at_zero(&committer);
        let lines = WaitingLines::default();
        let stopped = CancellationToken::new();
        let reader = Arc::clone(&committer);
        let writer = Arc::clone(&committer);
        let distance = committer.distance.clone();
        let batch_size = move || distance.batch_size();
        Self {
            parking: Parking {
                committer: Arc::clone(&committer),
                subscription: subscription.clone(),
                lines: lines.clone(),
                stopped: stopped.clone(),
            },
            lookups: Batcher::spawn(move |events| look_up_batch(Arc::clone(&reader), events)),
            commits: Batcher::spawn_with(connections, batch_size, move |batch| {
                commit_batch(Arc::clone(&writer), batch, LOCK_TIMEOUT)
            }),
            aggregate_batches: AggregateBatches::new(Arc::clone(&committer), stopped.clone()),
            subscription,
            config,
            lines,
            stopped,
            committer,
            policy,
            epochs,
            last_slow_failure: Mutex::default(),
        }
    }

    /// Puts the message in line behind the other events of its aggregate, and returns the future
    /// that processes the message. `parked` is set if the message comes from `parked_events`.
    ///
    /// This function is not `async`, because the message must take its place in the line now. Tasks
    /// start in any order, so if the future took the place, event 2 could get in front of event 1.
    pub fn submit(
        self: &Arc<Self>,
        mut message: WireMessage,
        parked: Option<ParkedClaim>,
    ) -> BoxFuture<'static, Result<Outcome, ConsumerError>> {
        let this = Arc::clone(self);
        message.set_ordered(self.subscription.is_ordered);
        let event = match Envelope::read(&message) {
            Ok(event) => event,
            Err(error) => {
                let reason = error.to_string();
                return Box::pin(async move {
                    this.parking.dead_letter_malformed(&message, &reason).await
                });
            }
        };
        let mut in_flight = InFlight::new(self.consumer(), message, event, parked);
        in_flight.start_span(self.consumer(), self.outbox().trace_link);
        let span = in_flight.span.clone();
        let ticket = self.lines.join(in_flight);
        Box::pin(async move {
            ticket.wait().await;
            let result = this.process(&ticket.in_flight).instrument(span).await;
            ticket.in_flight.end_span(&result);
            result
        })
    }

    /// Takes the event from step to step. Nearly every event is done after its first attempt.
    async fn process(&self, in_flight: &Arc<InFlight>) -> Result<Outcome, ConsumerError> {
        let mut step = Step::Attempt;
        loop {
            // The transaction of an earlier event has already applied or parked this event, and has
            // counted the outcome: see `aggregate_batch`.
            if let Some(outcome) = in_flight.batch_outcome.get() {
                return Ok(*outcome);
            }
            step = match step {
                Step::Attempt => self.attempt(in_flight).await?,
                // The large futures of rare paths are boxed, so that hundreds of tasks stay small.
                Step::SetAside(obstacle) => {
                    Box::pin(self.parking.set_aside(in_flight, obstacle)).await?
                }
                Step::Done(outcome) => {
                    count_outcome(&self.committer, outcome, Some(&in_flight.event));
                    return Ok(outcome);
                }
            };
        }
    }

    /// Looks the event up, and applies the event if it is the next one of its aggregate.
    async fn attempt(&self, in_flight: &Arc<InFlight>) -> Result<Step, ConsumerError> {
        let event = &in_flight.event;
        let state = self.look_up(in_flight).await?;
        // The lookup takes no lock, so the verdict is only a forecast: another instance may apply
        // the same event a moment later. The forecast saves the external call for most duplicates.
        // The final decision is made by `inbox::record`, inside the transaction.
        let verdict = state.verdict(event);
        // These two shortcuts are only for a message from the broker. An event from `parked_events`
        // must go on even if it is a duplicate, because its row has to be deleted.
        if in_flight.parked.is_none() {
            if let Verdict::AlreadyDone(outcome) = verdict {
                return Ok(Step::Done(outcome));
            }
            // The broker has redelivered an event that is parked already. An attempt now would cut
            // the event's backoff short.
            if state.is_parked {
                return Ok(Step::Done(Outcome::Parked));
            }
        }
        if !matches!(verdict, Verdict::Next) {
            return Ok(Step::SetAside(Obstacle::NotNext));
        }
        let subject = &in_flight.message.subject;
        match other_filters::find(self.db(), &self.subscription, subject).await? {
            Some(other) if other.is_ignored => return Ok(self.pass_over(in_flight).await),
            Some(other) => return Ok(Step::SetAside(Obstacle::OtherFilter(other.filter))),
            None => {}
        }
        if state.must_wait(self.handlers(), event) {
            return Ok(Step::SetAside(Obstacle::NoHandler));
        }
        self.aggregate_batches.apply(in_flight, &self.lines).await;
        if let Some(outcome) = in_flight.batch_outcome.get() {
            return Ok(Step::Done(*outcome));
        }
        match self.handlers().find(event) {
            Some(route) => self.handle(route, in_flight, state.database_epoch).await,
            None => Ok(self.pass_over(in_flight).await),
        }
    }

    /// Reads the inbox state of the event. Concurrent events share one statement: see
    /// [`look_up_batch`].
    async fn look_up(&self, in_flight: &InFlight) -> Result<InboxState, ConsumerError> {
        let event = &in_flight.event;
        let error = match self.lookups.submit(Arc::clone(event)).await {
            Ok(state) => return Ok(state),
            Err(error) => error,
        };
        // The shared statement may have failed because of another event, or because of one dead
        // connection. So this event gets a second try, with a statement of its own.
        tracing::debug!(
            error = error_chain(&error),
            "an inbox lookup failed; repeating it for each event"
        );
        let connections = &self.outbox().single_event_connections;
        let _permit = self
            .stopped
            .run_until_cancelled(connections.acquire(in_flight.is_retry()))
            .await
            .ok_or(ConsumerError::Stopped)?;
        let alone = || with_db_timeout(inbox::load_one(self.db(), self.consumer(), event));
        Ok(Box::pin(on_live_connection(self.db(), alone)).await?)
    }

    /// Makes the handler's external call, and then commits the effect. A handler without an
    /// external call takes the same path, with a call that only decodes the payload.
    async fn handle(
        &self,
        route: &Arc<Route>,
        in_flight: &Arc<InFlight>,
        database_epoch: String,
    ) -> Result<Step, ConsumerError> {
        let failed = |error| Step::SetAside(self.policy.on_failure(route, in_flight, error));
        let permit = self
            .stopped
            .run_until_cancelled(route.limits.acquire(in_flight.is_retry()))
            .await
            .ok_or(ConsumerError::Stopped)?;
        let permit = match permit {
            Ok(permit) => permit,
            Err(delay) => return Ok(Step::SetAside(Obstacle::Paused { delay, error: None })),
        };
        // Another instance may have claimed this parked event by now, and would make the same call.
        // The event's row is left as it is, because parking the event again would end the other
        // instance's lease.
        if route.is_external && in_flight.lease().is_some_and(is_overdue) {
            return Err(ConsumerError::LeaseNotRenewed);
        }

        let epoch_of_call = route.is_external.then_some(database_epoch);
        let epochs = self.epoch_source(in_flight, epoch_of_call.as_deref());
        let call = route.handler.call(Arc::clone(&in_flight.event), epochs);
        let result = match timeout(route.limits.timeout, call).await {
            Ok(Ok(result)) => result,
            // The failure policy runs while this call still holds its permit. If the other system
            // has asked for a pause, the pause therefore begins before the next call can start.
            Ok(Err(error)) => return Ok(failed(error)),
            Err(_elapsed) => {
                return Ok(failed(HandlerError::Unavailable(
                    "the call timed out".into(),
                )));
            }
        };
        drop(permit);
        crash_point!("consumer.after_call");

        let called = CalledEvent {
            in_flight: Arc::clone(in_flight),
            effect: Some((Arc::clone(route), result)),
            epoch_of_call,
        };
        let step = self.commit(called).await.unwrap_or_else(failed);
        if matches!(step, Step::Done(_)) {
            self.policy.on_success(route, in_flight);
        }
        Ok(step)
    }

    /// Returns what the handler needs in order to ask about earlier calls (see `database_epoch`),
    /// or `None` if the handler has no external call.
    ///
    /// An event from the broker reuses the database epoch of its lookup. A parked event may have
    /// had its last call hours ago, and the other system may have forgotten the idempotency key
    /// since. For such an event the database epoch is read again when the handler asks, in case the
    /// database was restored after the lookup.
    fn epoch_source(
        &self,
        in_flight: &InFlight,
        epoch_of_call: Option<&str>,
    ) -> Option<EpochSource> {
        epoch_of_call.map(|epoch| EpochSource {
            cache: Arc::clone(&self.epochs),
            database_epoch: in_flight.parked.is_none().then(|| epoch.to_owned()),
        })
    }

    /// Records an event that the subscription ignores. The event has no effect, but the inbox must still
    /// count its sequence. Otherwise event 3 of an order would wait for ever behind an event 2 that
    /// this service ignores.
    async fn pass_over(&self, in_flight: &Arc<InFlight>) -> Step {
        // This event has failed before, so it once had a handler. That handler's call may have acted
        // on the other system, so an operator must decide what becomes of this one event.
        if in_flight.is_retry() {
            return Step::SetAside(Obstacle::DeadLetter {
                attempts: in_flight.state().attempts,
                reason: format!(
                    "no running release has a handler for {}",
                    in_flight.event.event_type
                ),
            });
        }
        let called = CalledEvent {
            in_flight: Arc::clone(in_flight),
            effect: None,
            epoch_of_call: None,
        };
        self.commit(called)
            .await
            .unwrap_or_else(|error| Step::SetAside(policy::on_inbox_failure(in_flight, &error)))
    }

    /// Commits the event's effect, by default in a transaction of its own.
    async fn commit(&self, called: CalledEvent) -> Result<Step, HandlerError> {
        if called.in_flight.may_share_transaction(self.handlers()) {
            self.commit_shared(called).await
        } else {
            self.commit_alone(called, LOCK_TIMEOUT).await
        }
    }

    /// Waits for a connection, and commits the event in a transaction of its own.
    async fn commit_alone(
        &self,
        called: CalledEvent,
        mut lock_timeout: Duration,
    ) -> Result<Step, HandlerError> {
        let is_retry = called.in_flight.is_retry();
        let queued_at = Instant::now();
        let _permit = self.committer.wait_for_connection(is_retry).await;
        // At a shutdown, hundreds of events may be queued here, which could take longer than the grace
        // period. Only an event with an external call has a result to save. The others start again,
        // so that `handle` sees the shutdown, and leaves them to another instance.
        if self.stopped.is_cancelled()
            && let Some((route, _)) = &called.effect
            && !route.is_external
        {
            return Ok(Step::Attempt);
        }
        // A retry keeps its whole timeout, because retries cannot take all the connections.
        if !is_retry && *lock(&self.last_slow_failure) > Some(queued_at) {
            lock_timeout = SHORT_LOCK_TIMEOUT;
        }

        let started_at = Instant::now();
        let commit = commit_batch(Arc::clone(&self.committer), vec![called], lock_timeout);
        let result = Box::pin(commit).await;
        if !is_retry && result.is_err() && started_at.elapsed() >= LOCK_TIMEOUT {
            *lock(&self.last_slow_failure) = Some(Instant::now());
        }
        Ok(result?.swap_remove(0))
    }

    /// Commits the event together with the others that are ready at about the same moment. The
    /// batcher passes them to [`commit_batch`].
    async fn commit_shared(&self, called: CalledEvent) -> Result<Step, HandlerError> {
        let error = match self.commits.submit(called.clone()).await {
            Ok(step) => return Ok(step),
            Err(BatchError::Alone(error)) => return Err(error),
            Err(BatchError::Shared(error)) => error.to_string(),
            Err(error @ BatchError::Panicked) => error.to_string(),
        };
        // The error does not say which event has caused it. Each event therefore commits again
        // alone, so that only the event at fault is charged with a failure.
        tracing::debug!(
            error,
            "a shared commit failed; the event gets its own transaction"
        );
        self.commit_alone(called, SHORT_LOCK_TIMEOUT).await
    }

    pub fn db(&self) -> &PgPool {
        self.outbox().pool()
    }

    /// The subscription's name in the inbox.
    pub fn consumer(&self) -> &str {
        &self.subscription.durable
    }

    pub fn handlers(&self) -> &Handlers {
        &self.committer.handlers
    }

    pub fn wake_parked_loop(&self) -> &Wakeup {
        &self.committer.wake_parked_loop
    }

    pub fn admission(&self) -> &Admission {
        &self.outbox().admission
    }

    fn outbox(&self) -> &Outbox {
        &self.committer.outbox
    }

    /// Reports `result` as the health of one part of the subscription, such as its inbox.
    pub fn report<T>(&self, part: &str, result: &Result<T, ConsumerError>) {
        self.outbox().health.report(
            &format!("{part} of {}", self.subscription.component()),
            result,
        );
    }

    /// The names of the health components whose failure is cleared only when an event is processed.
    pub fn event_components(&self) -> Vec<String> {
        let handlers = self
            .handlers()
            .routes()
            .map(|route| self.policy.component(route));
        handlers
            .chain([format!("inbox of {}", self.subscription.component())])
            .collect()
    }
}

/// The work of the lookup batcher: reads the inbox state of all `events` with one statement.
async fn look_up_batch(
    committer: Arc<Committer>,
    events: Vec<Arc<Envelope>>,
) -> sqlx::Result<Vec<InboxState>> {
    let events: Vec<_> = events.iter().map(|event| &**event).collect();
    let mut connection = acquire(&committer.outbox.db).await?;
    with_db_timeout(inbox::load(&mut *connection, &committer.consumer, &events)).await
}

/// Applies one event, or several that may share, in one transaction, and measures the transaction.
async fn commit_batch(
    committer: Arc<Committer>,
    batch: Vec<CalledEvent>,
    lock_timeout: Duration,
) -> Result<Vec<Step>, HandlerError> {
    let started_at = Instant::now();
    let result = with_db_timeout(committer.commit(&batch, lock_timeout)).await;
    metrics::histogram!(metric::INBOX_BATCH).record(batch.len() as f64);
    metrics::histogram!(metric::INBOX_BATCH_SECONDS).record(started_at.elapsed());
    result
}
