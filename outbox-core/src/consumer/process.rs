//! The path of one event: look it up in the inbox, make its external call, commit its effect. After a failure, apply the
//! failure policy. `runs` is a shortcut for a busy aggregate, which you can skip.

use std::sync::Arc;
use std::time::{Duration, Instant};

use tokio::sync::Semaphore;
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use tracing::Instrument;

use super::breaker::Lane;
use super::commit::{Committer, Ready};
use super::inbox::{self, Delivery, Outcome, ParkedState, State, Verdict};
use super::ordering::AggregateQueues;
use super::parking::{self, Disposition};
use super::registry::{Handlers, Route};
use super::runs::{self, Runs};
use super::subscription::Subscription;
use crate::barrier::Writer;
use crate::batcher::Batcher;
use crate::config::ConsumerConfig;
use crate::database::{DbErrorClass, column, with_db_timeout};
use crate::event::{Envelope, WireMessage};
use crate::handler::HandlerError;
use crate::health::error_chain;
use crate::outbox::{AppendError, Outbox};
use crate::{crash_point, metric};

/// How many events use a connection of their own at once, so that a failed batch does not flood the pool.
const MAX_UNBATCHED: usize = 4;

/// After an outage, every parked event is retried within this time.
const MAX_UNCOUNTED_DELAY: Duration = Duration::from_secs(30);

/// Why a message has no outcome. Deliver it again.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum ConsumerError {
    /// The database is unreachable, or it refused a statement of the inbox.
    #[error("the inbox cannot be read or written")]
    Database(#[source] crate::BoxError),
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
    pub committer: Arc<Committer>,
    pub queues: AggregateQueues,
    pub stopped: CancellationToken,
    lookups: Batcher<Arc<Envelope>, State>,
    commits: Batcher<Ready, Result<bool, HandlerError>>,
    runs: Runs,
    unbatched: Semaphore,
}

impl Processor {
    pub fn new(outbox: Outbox, subscription: Subscription, handlers: Handlers, config: ConsumerConfig) -> Self {
        let consumer = subscription.durable.clone();
        let committer = Arc::new(Committer { outbox, consumer, handlers, parked_due: Default::default() });
        let stopped = CancellationToken::new();
        let [reader, writer] = [Arc::clone(&committer), Arc::clone(&committer)];
        Self {
            subscription,
            config,
            runs: Runs::new(Arc::clone(&committer), stopped.clone()),
            committer,
            queues: AggregateQueues::default(),
            stopped,
            lookups: Batcher::spawn(move |events| look_up_batch(Arc::clone(&reader), events)),
            commits: Batcher::spawn(move |batch| commit_batch(Arc::clone(&writer), batch)),
            unbatched: Semaphore::new(MAX_UNBATCHED),
        }
    }

    /// Queues the message behind the others of its aggregate, and returns the future that processes it.
    pub fn submit(
        self: &Arc<Self>,
        mut message: WireMessage,
        parked: Option<ParkedState>,
    ) -> impl Future<Output = Result<Outcome, ConsumerError>> + Send + use<> {
        let this = Arc::clone(self);
        let Committer { outbox, consumer, .. } = &*self.committer;
        message.set_ordered(self.subscription.is_ordered);
        let queued = match Envelope::read(&message) {
            Ok(mut event) => {
                let span = outbox.trace_link.process(consumer, &mut event);
                Ok((self.queues.enqueue(Delivery::new(consumer, message, event, parked)), span))
            }
            Err(error) => Err((message, error.to_string())),
        };
        Box::pin(async move {
            let (ticket, span) = match queued {
                Ok(queued) => queued,
                Err((message, error)) => return Box::pin(this.dead_letter_malformed(&message, &error)).await,
            };
            ticket.wait().await;
            this.process(&ticket.delivery).instrument(span).await
        })
    }

    /// The loop repeats only if another instance changed the aggregate between two steps.
    async fn process(&self, delivery: &Arc<Delivery>) -> Result<Outcome, ConsumerError> {
        if let Some(outcome) = delivery.run_outcome.get() {
            return Ok(*outcome);
        }
        let is_from_broker = delivery.parked.is_none();
        let outcome = loop {
            // If the lookup fails, `park_or_dead_letter` repeats it and reports the error.
            let state = self.lookups.submit(Arc::clone(&delivery.event)).await;
            let failure = match state.map(|state| (state.verdict(&delivery.event), state.is_parked)) {
                Some((Verdict::Recorded(outcome), _)) if is_from_broker => break outcome,
                // A redelivery does not bring the next attempt forward.
                Some((_, true)) if is_from_broker => break Outcome::Parked,
                Some((Verdict::Next, _)) if self.try_run(delivery).await => break Outcome::Applied,
                Some((Verdict::Next, _)) => match self.handle(delivery).await? {
                    Attempt::Applied => break Outcome::Applied,
                    Attempt::Overtaken => None,
                    Attempt::Failed(disposition) => Some(disposition),
                },
                _ => None,
            };
            if let Some(outcome) = Box::pin(self.park_or_dead_letter(delivery, failure)).await? {
                break outcome;
            }
        };
        self.count(outcome, Some(&delivery.event));
        Ok(outcome)
    }

    async fn handle(&self, delivery: &Arc<Delivery>) -> Result<Attempt, ConsumerError> {
        let route = self.committer.handlers.find(&delivery.event);
        let mut ready = Ready { delivery: Arc::clone(delivery), effect: None };
        if let Some(route) = route {
            let _permit = self
                .stopped
                .run_until_cancelled(route.limits.acquire(lane(delivery)))
                .await
                .ok_or(ConsumerError::Stopped)?;
            if let Err(error) = route.breaker.check(lane(delivery)) {
                return Ok(Attempt::Failed(self.retry_uncounted(delivery, route.breaker.failures(), error)));
            }
            let called = timeout(route.limits.timeout, route.handler.call(Arc::clone(&delivery.event))).await;
            match called.unwrap_or_else(|_| Err(HandlerError::InDoubt("the call timed out".into()))) {
                Ok(called) => ready.effect = Some((Arc::clone(route), called)),
                Err(error) => return Ok(Attempt::Failed(self.classify_failure(delivery, error))),
            }
            crash_point!("consumer.after_call");
        }
        Ok(match self.commit(ready).await {
            Ok(true) => {
                if let Some(route) = route.filter(|route| route.breaker.failures() > 0) {
                    route.breaker.record_success();
                    self.committer.outbox.health.recover(&self.component(route));
                }
                Attempt::Applied
            }
            Ok(false) => Attempt::Overtaken,
            Err(error) => Attempt::Failed(self.classify_failure(delivery, error)),
        })
    }

    /// Shares a commit with the other events that are ready, in [`commit_batch`]. If that fails, the event gets its own
    /// transaction. Returns false if it is no longer the next event of its aggregate.
    async fn commit(&self, ready: Ready) -> Result<bool, HandlerError> {
        if !ready.delivery.has_failed()
            && let Some(result) = self.commits.submit(ready.clone()).await
        {
            return result;
        }
        let _permit = self.unbatched.acquire().await;
        Ok(Box::pin(with_db_timeout(self.committer.commit(&[ready]))).await? == [true])
    }

    /// The failure policy.
    fn classify_failure(&self, delivery: &Delivery, error: HandlerError) -> Disposition {
        let attempts = delivery.parked.unwrap_or_default().attempts + 1;
        match error {
            HandlerError::Reject(reason) => Disposition::DeadLetter { attempts, reason },
            HandlerError::Retry(error) if attempts as u32 >= self.config.max_attempts => Disposition::DeadLetter {
                attempts,
                reason: format!("failed {attempts} times: {}", error_chain(&*error)),
            },
            HandlerError::Retry(error) => {
                let error = error_chain(&*error);
                log_failure(&delivery.event, attempts, &error);
                Disposition::Retry { attempts, delay: self.config.backoff.delay(attempts as u32), error }
            }
            HandlerError::Unavailable(cause) | HandlerError::InDoubt(cause) => {
                let error = error_chain(&*cause);
                let mut failures = 1;
                if let Some(route) = self.committer.handlers.find(&delivery.event) {
                    route.breaker.record_failure(lane(delivery), &error, &self.config.backoff);
                    self.committer.outbox.health.report_failure(
                        &self.component(route),
                        &error,
                        DbErrorClass::of(&*cause),
                    );
                    failures = route.breaker.failures();
                    if failures == 1 {
                        log_failure(&delivery.event, attempts - 1, &error);
                    }
                }
                self.retry_uncounted(delivery, failures, error)
            }
        }
    }

    fn retry_uncounted(&self, delivery: &Delivery, failures: u32, error: String) -> Disposition {
        let ParkedState { attempts, age_seconds, .. } = delivery.parked.unwrap_or_default();
        // Any success resets `failures`, so an event that fails alone backs off with its age.
        let own_delay =
            Duration::from_secs_f64(age_seconds / 4.0).min(MAX_UNCOUNTED_DELAY).min(self.config.backoff.max);
        Disposition::Retry { attempts, delay: self.config.backoff.pause(failures).max(own_delay), error }
    }

    async fn park_or_dead_letter(
        &self,
        delivery: &Delivery,
        failure: Option<Disposition>,
    ) -> Result<Option<Outcome>, ConsumerError> {
        let _permit = self.stopped.run_until_cancelled(self.unbatched.acquire()).await.ok_or(ConsumerError::Stopped)?;
        let reason = if failure.is_some() { "retry" } else { "gap" };
        let outcome = with_db_timeout(async {
            let mut tx = self.committer.outbox.begin_as(Writer::Handler).await?;
            let outcome =
                parking::park_or_dead_letter(&mut tx, &self.subscription, &self.config, delivery, failure).await?;
            let mut followers = Vec::new();
            if outcome == Some(Outcome::Parked) {
                followers = runs::park_followers(
                    &mut tx,
                    &self.committer.consumer,
                    &delivery.event,
                    &self.queues,
                    self.config.gap_deadline,
                )
                .await?;
            }
            tx.commit().await.map(|()| (outcome, followers))
        });
        let (outcome, followers) = outcome.await.map_err(|error: AppendError| ConsumerError::Database(error.into()))?;
        if outcome == Some(Outcome::Parked) {
            self.count_parked(&delivery.event, reason);
        }
        for follower in followers {
            let _ = follower.run_outcome.set(Outcome::Parked);
            self.count_parked(&follower.event, "gap");
            self.count(Outcome::Parked, Some(&follower.event));
        }
        Ok(outcome)
    }

    /// Returns true if the event took effect together with those that wait behind it.
    async fn try_run(&self, delivery: &Arc<Delivery>) -> bool {
        let run = self.runs.apply(delivery, &self.queues).await;
        run.iter().skip(1).for_each(|follower| self.count(Outcome::Applied, Some(&follower.event)));
        !run.is_empty()
    }

    async fn dead_letter_malformed(&self, message: &WireMessage, reason: &str) -> Result<Outcome, ConsumerError> {
        let _permit = self.unbatched.acquire().await;
        with_db_timeout(parking::dead_letter(&self.committer.outbox.db, &self.subscription, message, None, 0, reason))
            .await?;
        self.count(Outcome::Dead, None);
        Ok(Outcome::Dead)
    }

    pub fn component(&self, route: &Route) -> String {
        format!("{} handler of {}", route.event_type, self.subscription.component())
    }

    /// Publishers choose the type, so only registered ones become label values.
    fn type_label(&self, event: &Envelope) -> &'static str {
        self.committer.handlers.find(event).map_or("other", |route| route.event_type)
    }

    fn count_parked(&self, event: &Envelope, reason: &'static str) {
        metrics::counter!(metric::PARKED_TOTAL, "event_type" => self.type_label(event), "reason" => reason)
            .increment(1);
    }

    fn count(&self, outcome: Outcome, event: Option<&Envelope>) {
        let consumer = self.subscription.durable.clone();
        let event_type = event.map_or("malformed", |event| self.type_label(event));
        let label = crate::stream::enum_name(outcome);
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
    Applied,
    /// Another transaction changed the aggregate after the lookup.
    Overtaken,
    Failed(Disposition),
}

async fn look_up_batch(committer: Arc<Committer>, events: Vec<Arc<Envelope>>) -> Vec<State> {
    let events = column(&events, |event| &**event);
    with_db_timeout(inbox::load(&committer.outbox.db, &committer.consumer, &events)).await.unwrap_or_default()
}

/// Returns no results if a shared transaction fails, because the error does not say which event caused it.
async fn commit_batch(committer: Arc<Committer>, batch: Vec<Ready>) -> Vec<Result<bool, HandlerError>> {
    let started_at = Instant::now();
    let result = with_db_timeout(committer.commit(&batch)).await;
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

fn lane(delivery: &Delivery) -> Lane {
    if delivery.parked.is_some() { Lane::Retry } else { Lane::New }
}

fn log_failure(event: &Envelope, attempts: i32, error: &str) {
    tracing::warn!(
        event_id = %event.id, aggregate_id = event.aggregate.key,
        correlation_id = event.context.correlation_id, trace_id = event.context.trace_id(),
        attempts, error, "the handler failed; the event waits for its next attempt"
    );
}
