//! One claim: its events are published, in the order of each aggregate, and settled.

use std::collections::{HashMap, HashSet};
use std::time::Duration;

use futures::future::join_all;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::publish::{Outcome, PUBLISHING};
use crate::crash_point;
use crate::database::{column, with_second_try};
use crate::event::EventContext;
use crate::health::error_chain;
use crate::measure;
use crate::relay::Relay;
use crate::relay::lease::Lease;
use crate::relay::outbox::{self, Claim, ClaimedEvent, Failure, RelayError};
use crate::stream::{FailureKind, PublishFailure};

/// How long before the end of a lease the relay stops settling.
const SETTLE_UNTIL: Duration = Duration::from_secs(1);

/// How long to wait before settling again.
const SETTLE_RETRY: Duration = Duration::from_millis(200);

/// What became of one batch.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchReport {
    /// Candidates that the claim saw.
    pub seen: usize,
    /// Events that the claim leased.
    pub claimed: usize,
    /// Acknowledged by the stream, and marked.
    pub published: usize,
    /// Not acknowledged; the relay tries them again after a wait.
    pub rescheduled: usize,
    /// Not acknowledged; only an operator can repair them.
    pub failed: usize,
    /// Not tried, or without an ack that proves that the stream has them; any relay may claim them at once.
    pub released: usize,
    /// Another relay took them over before this one could settle them.
    pub lost: usize,
    /// The stream acknowledged nothing, and the events are not known to be the cause: the broker is unreachable or
    /// accepts nothing.
    pub outage: bool,
}

/// A claim that its relay publishes and settles.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Batch<'a> {
    pub relay: &'a Relay,
    pub claim: &'a Claim,
    pub lease: &'a Lease,
    pub shutdown: &'a CancellationToken,
}

impl<'a> Batch<'a> {
    pub async fn publish_and_settle(&self) -> Result<BatchReport, RelayError> {
        let outcomes = self.publish().await;
        let batch = self.settle(outcomes).await?;
        if batch.lost > 0 {
            metrics::counter!(measure::LOST_LEASES).increment(batch.lost as u64);
            tracing::warn!(
                events = batch.lost, lease_id = %self.claim.lease_id,
                "the lease was lost before its events were settled"
            );
        }
        if batch.claimed > 0 {
            metrics::histogram!(measure::BATCH_SECONDS).record(self.lease.begun.elapsed());
        }
        Ok(batch)
    }

    /// Publishes the aggregates side by side, and renews the lease meanwhile.
    async fn publish(&self) -> Vec<Outcome<'a>> {
        let Self { relay, claim, lease, shutdown } = *self;
        let timeout = relay.config.publish_timeout;
        // Do not publish past the lease: another relay would publish the event again.
        let may_begin = &|| !shutdown.is_cancelled() && lease.left() >= timeout;
        let aggregates = claim.events.chunk_by(|one, next| one.event.has_same_aggregate(&next.event));
        let highest_sequence = claim.saw.highest_sequence;
        let publishing = join_all(aggregates.map(|events| relay.publish_in_order(events, highest_sequence, may_begin)));
        let ids = column(&claim.events, |claimed| claimed.event.id);
        let renewing = lease.keep(timeout, async || {
            let kept = outbox::renew(&relay.db, claim.lease_id, relay.config.lease, &ids).await?;
            Ok(kept == ids.len())
        });
        tokio::select! {
            outcomes = publishing => outcomes,
            never = renewing => match never {},
        }
    }

    /// Records what became of the events, in three statements at most.
    async fn settle(&self, outcomes: Vec<Outcome<'_>>) -> Result<BatchReport, RelayError> {
        let (claim, lease_id) = (self.claim, self.claim.lease_id);
        let (db, health) = (&self.relay.db, &self.relay.health);
        let mut batch =
            BatchReport { seen: claim.saw.candidates as usize, claimed: claim.events.len(), ..BatchReport::default() };
        let is_accepted = outcomes.iter().any(|outcome| !outcome.acks.is_empty());
        if is_accepted {
            health.recover(PUBLISHING);
        }

        let (mut published, mut failures) = (Vec::new(), Vec::new());
        for Outcome { events, acks, failure } in outcomes {
            published
                .extend(std::iter::zip(events, &acks).map(|(claimed, ack)| (claimed.event.id, ack.stream_sequence)));
            match failure {
                None => {}
                Some(failure) if is_accepted || failure.kind == FailureKind::Permanent => {
                    failures.push(self.judge(&events[acks.len()], &failure));
                }
                // The broker accepts none of its neighbours either, so the event is not the cause: no attempt counts.
                Some(failure) => {
                    batch.outage = true;
                    health.report_failure(PUBLISHING, format!("the broker takes no events: {failure}"));
                }
            }
        }

        let mut settled: HashSet<Uuid> = failures.iter().map(|failure| failure.id).collect();
        if !published.is_empty() {
            crash_point!("relay.after_ack");
            let comparison = claim.saw.comparison;
            let marked = self.record(|| outbox::mark_published(db, lease_id, comparison, &published)).await?;
            crash_point!("relay.after_mark");
            batch.published = marked.len();
            count_published(claim, &marked);
            // Not every event, if a relay has begun a comparison since the claim.
            settled.extend(marked.iter().map(|(id, _)| id));
        }
        if !failures.is_empty() {
            let recorded = self.record(|| outbox::record_failures(db, lease_id, &failures)).await?;
            batch.failed = failures.iter().filter(|failure| failure.retry_in.is_none()).count().min(recorded);
            batch.rescheduled = recorded - batch.failed;
        }
        let ids = claim.events.iter().map(|claimed| claimed.event.id);
        let unsettled: Vec<Uuid> = ids.filter(|id| !settled.contains(id)).collect();
        if !unsettled.is_empty() {
            batch.released = self.record(|| outbox::release(db, lease_id, &unsettled)).await?;
        }
        batch.lost = batch.claimed - batch.published - batch.failed - batch.rescheduled - batch.released;
        Ok(batch)
    }

    /// Tries to settle for as long as the lease lasts, because an event without a mark is published again. Reports whether
    /// the outbox can be written.
    async fn record<T, F>(&self, settle: impl Fn() -> F) -> Result<T, sqlx::Error>
    where
        F: Future<Output = Result<T, sqlx::Error>>,
    {
        loop {
            let settled = with_second_try(&settle).await;
            self.relay.health.report("marking", &settled);
            match settled {
                Err(error) if self.lease.left() > SETTLE_UNTIL => {
                    tracing::debug!(error = error_chain(&error), "the batch was not settled; trying again");
                    sleep(SETTLE_RETRY).await;
                }
                settled => return settled,
            }
        }
    }

    /// Decides and logs whether the relay tries the event again.
    fn judge(&self, claimed: &ClaimedEvent, failure: &PublishFailure) -> Failure {
        let event = &claimed.event;
        let attempts = claimed.attempts as u32 + 1;
        let is_final = match failure.kind {
            FailureKind::Timeout | FailureKind::Transient => false,
            FailureKind::Permanent => true,
            FailureKind::Unrecognised => attempts >= self.relay.config.max_attempts,
        };
        let (event_id, aggregate_id, error) = (event.id, event.aggregate.id, failure.to_string());
        let correlation_id = event.context.as_ref().map(|context| &*context.correlation_id);
        let trace_id = event.context.as_ref().and_then(EventContext::trace_id);
        if is_final {
            measure::count(measure::FAILED, &event.event_type);
            tracing::error!(%event_id, %aggregate_id, correlation_id, trace_id, attempts, error, "the event cannot be published");
        } else {
            tracing::warn!(%event_id, %aggregate_id, correlation_id, trace_id, attempts, error, "the event was not published yet");
        }
        Failure { id: event.id, error, retry_in: (!is_final).then(|| self.relay.config.backoff.delay(attempts)) }
    }
}

fn count_published(claim: &Claim, marked: &[(Uuid, f64)]) {
    let seconds: HashMap<Uuid, f64> = marked.iter().copied().collect();
    for claimed in &claim.events {
        if let Some(seconds) = seconds.get(&claimed.event.id) {
            measure::count(measure::PUBLISHED, &claimed.event.event_type);
            metrics::histogram!(measure::APPEND_TO_ACK_SECONDS).record(*seconds);
            metrics::histogram!(measure::ATTEMPTS).record(f64::from(claimed.attempts + 1));
        }
    }
}
