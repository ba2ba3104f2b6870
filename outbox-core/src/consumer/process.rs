//! The path of one event: look it up in the inbox, make its external call, commit its effect. An
//! event that cannot take effect now is parked. `aggregate_batch` is a shortcut for a busy
//! aggregate, which you can skip.

use std::sync::Arc;
use std::time::{Duration, Instant};

use sqlx::PgPool;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::aggregate_batch::{self, AggregateBatches};
use super::commit::{Committer, INBOX_LOCK_TIMEOUT, LOCK_TIMEOUT, Ready};
use super::epoch::{EpochCache, EpochSource};
use super::inbox::{self, InFlight, Outcome, ParkedState, State, Verdict};
use super::ordering::AggregateQueues;
use super::parking::{self, Disposition, Reason, Stored};
use super::policy::{self, FailurePolicy};
use super::registry::{Handlers, Route};
use super::subscription::Subscription;
use crate::config::ConsumerConfig;
use crate::crash_point;
use crate::db::batcher::Batcher;
use crate::db::{column, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::handler::HandlerError;
use crate::outbox::barrier::Writer;
use crate::outbox::{AppendError, Outbox};
use crate::relay::Wakeup;
use crate::telemetry::metric;
use crate::util::bulkhead::Bulkhead;

/// The lock timeout of an event whose shared commit has failed. That commit has already waited. If
/// a hundred of its events had locked rows and each waited as long again, the others would queue
/// behind them for many seconds.
const LOCK_TIMEOUT_AFTER_SHARED_COMMIT: Duration = Duration::from_millis(20);

/// How long a dead letter waits for the row of its aggregate. If it is not stored, its message is
/// delivered again, and a call that has failed for good is repeated.
const DEAD_LETTER_LOCK_TIMEOUT: Duration = Duration::from_secs(5);

/// Why a message has no outcome. Deliver it again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The database is unreachable, or it refused a statement of the inbox.
    #[error("the inbox cannot be read or written")]
    Database(#[source] crate::handler::BoxError),
    /// The shutdown began before the handler was called.
    #[error("the consumer is shutting down")]
    Stopped,
}

impl From<sqlx::Error> for ConsumerError {
    fn from(error: sqlx::Error) -> Self {
        Self::Database(error.into())
    }
}

pub(super) struct Processor {
    pub subscription: Subscription,
    pub config: ConsumerConfig,
    committer: Arc<Committer>,
    pub queues: AggregateQueues,
    pub stopped: CancellationToken,
    policy: FailurePolicy,
    lookups: Batcher<Arc<Envelope>, State>,
    commits: Batcher<Ready, Result<bool, HandlerError>>,
    aggregate_batches: AggregateBatches,
    epochs: Arc<EpochCache>,
}

impl Processor {
    pub fn new(
        outbox: Outbox,
        subscription: Subscription,
        handlers: Handlers,
        config: ConsumerConfig,
    ) -> Self {
        let consumer = subscription.durable.clone();
        let policy = FailurePolicy::new(&config, outbox.health.clone(), subscription.component());
        let epochs = Arc::new(EpochCache::new(outbox.db.clone()));
        let committer = Arc::new(Committer {
            outbox,
            consumer,
            handlers,
            parked_due: Default::default(),
        });
        let stopped = CancellationToken::new();
        let [reader, writer] = [Arc::clone(&committer), Arc::clone(&committer)];
        Self {
            subscription,
            config,
            aggregate_batches: AggregateBatches::new(Arc::clone(&committer), stopped.clone()),
            committer,
            queues: AggregateQueues::default(),
            stopped,
            policy,
            epochs,
            lookups: Batcher::spawn(move |events| look_up_batch(Arc::clone(&reader), events)),
            commits: Batcher::spawn(move |batch| commit_batch(Arc::clone(&writer), batch)),
        }
    }

    /// Queues the message behind the others of its aggregate, and returns the future that processes
    /// it.
    pub fn submit(
        self: &Arc<Self>,
        mut message: WireMessage,
        parked: Option<ParkedState>,
    ) -> impl Future<Output = Result<Outcome, ConsumerError>> + Send + use<> {
        let this = Arc::clone(self);
        let Committer {
            outbox, consumer, ..
        } = &*self.committer;
        message.set_ordered(self.subscription.is_ordered);
        let queued = match Envelope::read(&message) {
            Ok(mut event) => {
                let span = outbox.trace_link.process(consumer, &mut event);
                Ok((
                    self.queues
                        .enqueue(InFlight::new(consumer, message, event, parked)),
                    span,
                ))
            }
            Err(error) => Err((message, error.to_string())),
        };
        Box::pin(async move {
            let (ticket, span) = match queued {
                Ok(queued) => queued,
                Err((message, error)) => {
                    return Box::pin(this.dead_letter_malformed(&message, &error)).await;
                }
            };
            ticket.wait().await;
            this.process(&ticket.in_flight).instrument(span).await
        })
    }

    async fn process(&self, in_flight: &Arc<InFlight>) -> Result<Outcome, ConsumerError> {
        // The large futures of the rare paths are boxed, so that each of hundreds of tasks stays
        // small. The loop repeats only if the aggregate has changed between two steps.
        loop {
            if let Some(outcome) = in_flight.batch_outcome.get() {
                return Ok(*outcome);
            }
            let outcome = match self.attempt(in_flight).await? {
                Attempt::Done(outcome) => Some(outcome),
                Attempt::NotNext => Box::pin(self.park_or_dead_letter(in_flight, None)).await?,
                Attempt::NotApplied(disposition) => {
                    Box::pin(self.park_or_dead_letter(in_flight, Some(disposition))).await?
                }
            };
            if let Some(outcome) = outcome {
                self.count(outcome, Some(&in_flight.event));
                return Ok(outcome);
            }
        }
    }

    /// Looks the event up, and applies it if it is the next one of its aggregate.
    async fn attempt(&self, in_flight: &Arc<InFlight>) -> Result<Attempt, ConsumerError> {
        let event = &in_flight.event;
        // If the lookup fails, `park_or_dead_letter` repeats it and reports the error.
        let Some(state) = self.lookups.submit(Arc::clone(event)).await else {
            return Ok(Attempt::NotNext);
        };
        // The lookup takes no lock, so the verdict is only a forecast. It saves the external call
        // of a duplicate, and `inbox::record` decides for good.
        let verdict = state.verdict(event);
        // A parked copy is not done before its row is deleted.
        if in_flight.parked.is_none() {
            if let Verdict::Recorded(outcome) = verdict {
                return Ok(Attempt::Done(outcome));
            }
            // A redelivery does not bring the next attempt forward.
            if state.is_parked {
                return Ok(Attempt::Done(Outcome::Parked));
            }
        }
        if !matches!(verdict, Verdict::Next) {
            return Ok(Attempt::NotNext);
        }
        if self.handlers().leaves_to_others(event, &state) {
            return Ok(Attempt::NotApplied(Disposition::Postpone(Duration::ZERO)));
        }
        if self.try_aggregate_batch(in_flight).await {
            return Ok(Attempt::Done(Outcome::Applied));
        }
        match self.handlers().find(event) {
            Some(route) => self.handle(route, in_flight, state.database_epoch).await,
            None => Ok(self.pass_over(in_flight).await),
        }
    }

    /// Makes the external call, and commits the effect.
    async fn handle(
        &self,
        route: &Arc<Route>,
        in_flight: &Arc<InFlight>,
        database_epoch: String,
    ) -> Result<Attempt, ConsumerError> {
        let epoch_of_call = route.is_external.then_some(database_epoch);
        let failed = |error| Attempt::NotApplied(self.policy.on_failure(route, in_flight, error));
        let permit = self
            .stopped
            .run_until_cancelled(route.limits.acquire(in_flight.is_retry()))
            .await;
        let permit = match permit.ok_or(ConsumerError::Stopped)? {
            Ok(permit) => permit,
            Err(pause) => return Ok(Attempt::NotApplied(Disposition::Postpone(pause))),
        };
        let called = match timeout(
            route.limits.timeout,
            route.handler.call(
                Arc::clone(&in_flight.event),
                self.epoch_source(in_flight, epoch_of_call.as_deref()),
            ),
        )
        .await
        {
            Ok(Ok(called)) => called,
            // The permit is still held, so a pause begins before the next call can start.
            Ok(Err(error)) => return Ok(failed(error)),
            Err(_elapsed) => return Ok(failed(HandlerError::InDoubt("the call timed out".into()))),
        };
        drop(permit);
        crash_point!("consumer.after_call");

        let ready = Ready {
            in_flight: Arc::clone(in_flight),
            effect: Some((Arc::clone(route), called)),
            epoch_of_call,
        };
        match self.commit(ready).await {
            Ok(true) => {
                self.policy.on_success(route);
                Ok(Attempt::Done(Outcome::Applied))
            }
            Ok(false) => Ok(Attempt::NotNext),
            Err(error) => Ok(failed(error)),
        }
    }

    /// A parked event may have had its last call hours ago, and the other system may have forgotten
    /// the idempotency key since. For such an event the epoch is read again when the handler asks,
    /// in case the database was restored after the lookup.
    fn epoch_source(&self, in_flight: &InFlight, epoch: Option<&str>) -> Option<EpochSource> {
        epoch.map(|epoch| EpochSource {
            cache: Arc::clone(&self.epochs),
            epoch: in_flight.parked.is_none().then(|| epoch.to_owned()),
        })
    }

    /// An event without a handler only takes its place in the order of its aggregate.
    async fn pass_over(&self, in_flight: &Arc<InFlight>) -> Attempt {
        // A handler has started on this event, and a rollback has removed it since. Its call may
        // have acted.
        if in_flight.is_retry() {
            let reason = format!(
                "no running release has a handler for {}",
                in_flight.event.event_type
            );
            return Attempt::NotApplied(Disposition::DeadLetter {
                attempts: in_flight.state().attempts,
                reason,
            });
        }
        match self
            .commit(Ready {
                in_flight: Arc::clone(in_flight),
                effect: None,
                epoch_of_call: None,
            })
            .await
        {
            Ok(true) => Attempt::Done(Outcome::Applied),
            Ok(false) => Attempt::NotNext,
            Err(error) => Attempt::NotApplied(policy::on_inbox_failure(in_flight, &error)),
        }
    }

    /// Shares a commit with the other events that are ready, in [`commit_batch`]. Returns false if
    /// the event is no longer the next one of its aggregate.
    async fn commit(&self, ready: Ready) -> Result<bool, HandlerError> {
        // An event that has failed would probably fail the others too.
        if ready.in_flight.is_retry() {
            return self.commit_alone(ready, LOCK_TIMEOUT).await;
        }
        match self.commits.submit(ready.clone()).await {
            Some(result) => result,
            None => {
                self.commit_alone(ready, LOCK_TIMEOUT_AFTER_SHARED_COMMIT)
                    .await
            }
        }
    }

    async fn commit_alone(
        &self,
        ready: Ready,
        lock_timeout: Duration,
    ) -> Result<bool, HandlerError> {
        let _permit = self.connections().acquire(ready.in_flight.is_retry()).await;
        Ok(Box::pin(with_db_timeout(
            self.committer.commit(&[ready], lock_timeout),
        ))
        .await?
            == [true])
    }

    /// Returns `None` if the event has become the next one of its aggregate, or if the transaction
    /// of an earlier event has dealt with it.
    async fn park_or_dead_letter(
        &self,
        in_flight: &InFlight,
        disposition: Option<Disposition>,
    ) -> Result<Option<Outcome>, ConsumerError> {
        let _parking = self.queues.lock_parking(&in_flight.event.aggregate).await;
        if in_flight.batch_outcome.get().is_some() {
            return Ok(None);
        }
        let permit = self.connections().acquire(in_flight.is_retry());
        let _permit = self
            .stopped
            .run_until_cancelled(permit)
            .await
            .ok_or(ConsumerError::Stopped)?;
        let result = with_db_timeout(self.store(in_flight, disposition)).await;
        let (stored, followers) = result.map_err(|error| ConsumerError::Database(error.into()))?;
        for follower in followers {
            let _ = follower.batch_outcome.set(Outcome::Parked);
            self.count_parked(&follower.event, Reason::Gap);
            self.count(Outcome::Parked, Some(&follower.event));
        }
        match stored {
            Stored::Parked(reason) => {
                self.count_parked(&in_flight.event, reason);
                if reason != Reason::Gap {
                    self.parked_due().notify();
                }
                Ok(Some(Outcome::Parked))
            }
            Stored::Finished(outcome) => Ok(Some(outcome)),
            Stored::Nothing => Ok(None),
        }
    }

    /// The transaction of [`Self::park_or_dead_letter`]. Also returns the events that it has parked
    /// behind this one.
    async fn store(
        &self,
        in_flight: &InFlight,
        disposition: Option<Disposition>,
    ) -> Result<(Stored, Vec<Arc<InFlight>>), AppendError> {
        let Committer {
            outbox, consumer, ..
        } = &*self.committer;
        let lock_timeout = match disposition {
            Some(Disposition::DeadLetter { .. }) => DEAD_LETTER_LOCK_TIMEOUT,
            _ => INBOX_LOCK_TIMEOUT,
        };
        let mut tx = outbox.begin_as(Writer::Inbox { lock_timeout }).await?;
        let stored =
            parking::park_or_dead_letter(&mut tx, &self.subscription, in_flight, disposition)
                .await?;
        let followers = match stored {
            Stored::Parked(_) => {
                aggregate_batch::park_followers(&mut tx, consumer, &in_flight.event, &self.queues)
                    .await?
            }
            _ => Vec::new(),
        };
        tx.commit().await?;
        Ok((stored, followers))
    }

    /// Returns true if the event took effect together with those that wait behind it.
    async fn try_aggregate_batch(&self, in_flight: &Arc<InFlight>) -> bool {
        let batch = self.aggregate_batches.apply(in_flight, &self.queues).await;
        batch
            .iter()
            .skip(1)
            .for_each(|follower| self.count(Outcome::Applied, Some(&follower.event)));
        !batch.is_empty()
    }

    async fn dead_letter_malformed(
        &self,
        message: &WireMessage,
        reason: &str,
    ) -> Result<Outcome, ConsumerError> {
        let _permit = self.connections().acquire(false).await;
        with_db_timeout(parking::dead_letter(
            self.db(),
            &self.subscription,
            message,
            None,
            0,
            reason,
        ))
        .await?;
        self.count(Outcome::Dead, None);
        Ok(Outcome::Dead)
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

    /// Wakes the parked loop.
    pub fn parked_due(&self) -> &Wakeup {
        &self.committer.parked_due
    }

    fn outbox(&self) -> &Outbox {
        &self.committer.outbox
    }

    fn connections(&self) -> &Bulkhead {
        &self.outbox().single_event_connections
    }

    /// Reports the result of one part of the subscription, such as its inbox.
    pub fn report<T>(&self, part: &str, result: &Result<T, ConsumerError>) {
        self.outbox().health.report(
            &format!("{part} of {}", self.subscription.component()),
            result,
        );
    }

    /// The health components that only a processed event can clear.
    pub fn event_components(&self) -> Vec<String> {
        let handlers = self
            .handlers()
            .routes()
            .map(|route| self.policy.component(route));
        handlers
            .chain([format!("inbox of {}", self.subscription.component())])
            .collect()
    }

    /// Publishers choose the type, so only registered ones become label values.
    fn type_label(&self, event: &Envelope) -> &'static str {
        self.handlers()
            .find(event)
            .map_or("other", |route| route.event_type)
    }

    fn count_parked(&self, event: &Envelope, reason: Reason) {
        let reason: &str = reason.into();
        metrics::counter!(metric::PARKED_TOTAL, "event_type" => self.type_label(event), "reason" => reason)
            .increment(1);
    }

    fn count(&self, outcome: Outcome, event: Option<&Envelope>) {
        let consumer = self.subscription.durable.clone();
        let event_type = event.map_or("malformed", |event| self.type_label(event));
        let label = crate::nats::stream::enum_name(outcome);
        metrics::counter!(metric::DELIVERIES, "consumer" => consumer, "event_type" => event_type, "outcome" => label)
            .increment(1);
        if outcome == Outcome::Applied
            && let Some(age) = event.and_then(Envelope::appended_at).and_then(metric::age)
        {
            metrics::histogram!(metric::APPEND_TO_EFFECT_SECONDS).record(age);
        }
    }
}

enum Attempt {
    /// The outcome is committed.
    Done(Outcome),
    /// The event did not look like the next one of its aggregate. Only a look under the aggregate's
    /// lock is certain.
    NotNext,
    NotApplied(Disposition),
}

async fn look_up_batch(committer: Arc<Committer>, events: Vec<Arc<Envelope>>) -> Vec<State> {
    let events = column(&events, |event| &**event);
    with_db_timeout(inbox::load(
        &committer.outbox.db,
        &committer.consumer,
        &events,
    ))
    .await
    .unwrap_or_default()
}

/// Returns no results if a shared transaction fails, because the error does not say which event
/// caused it.
async fn commit_batch(
    committer: Arc<Committer>,
    batch: Vec<Ready>,
) -> Vec<Result<bool, HandlerError>> {
    let started_at = Instant::now();
    let result = with_db_timeout(committer.commit(&batch, LOCK_TIMEOUT)).await;
    metrics::histogram!(metric::INBOX_BATCH).record(batch.len() as f64);
    metrics::histogram!(metric::INBOX_BATCH_SECONDS).record(started_at.elapsed());
    match result {
        Ok(applied) => applied.into_iter().map(Ok).collect(),
        Err(error) if batch.len() == 1 => vec![Err(error)],
        Err(error) => {
            tracing::debug!(
                ?error,
                events = batch.len(),
                "a shared commit failed; each event gets its own transaction"
            );
            Vec::new()
        }
    }
}
