//! Takes the events of one claim through the relay's second and third step: publishes the events,
//! and records each result in the database.
//!
//! A claimed event ends in one of these ways:
//!
//! - The broker acknowledges the event, and the relay **marks** it as published.
//! - The publish fails, and the relay **reschedules** the event for a retry after a backoff.
//! - The publish fails for good, and the event is **failed** until an operator requeues it.
//! - The relay does not get to the event, and **releases** it for the next claim. For example,
//!   event 3 of order 42 is released if the publish of event 2 fails.
//! - The lease expires, and the event is **taken over** by another relay.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::publish::{AggregateAcks, PUBLISHING, Publisher};
use super::store::{self, Claim, ClaimedEvent, Failure};
use crate::config::RelayConfig;
use crate::crash_point;
use crate::db::lease::Lease;
use crate::db::{column, with_db_timeout};
use crate::event::EventContext;
use crate::nats::stream::{FailureKind, PublishFailure};
use crate::outbox::Outbox;
use crate::telemetry::{error_chain, metric};

/// The results of finished aggregates are written to the database at this interval, so that one
/// slow aggregate does not delay the marks of all others in the batch.
const RECORD_INTERVAL: Duration = Duration::from_millis(250);

/// The wait before the relay tries again to write a result to the database.
const RECORD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The longest backoff of an event after a failure of the broker. However long an outage has
/// lasted, each event is due again within this time after the broker has recovered.
const MAX_TRANSIENT_DELAY: Duration = Duration::from_secs(30);

/// The result of one batch, in numbers of events.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchReport {
    /// Events that the claim considered, including those that had to wait for an earlier event of
    /// their aggregate.
    pub seen: usize,
    /// Events that the claim leased.
    pub claimed: usize,
    /// Events that the stream acknowledged, and that are now marked as published.
    pub published: usize,
    /// Events whose publish failed, and that will be retried after a backoff.
    pub rescheduled: usize,
    /// Events that the relay has given up on. Only an operator can requeue them.
    pub failed: usize,
    /// Events that were not tried, or whose ack could not be trusted. Any relay may claim them at
    /// once.
    pub released: usize,
    /// Events that another relay took over before this relay had recorded their result.
    pub taken_over: usize,
    /// True if the batch published nothing, and the broker reported a fault of its own, such as a
    /// stream that is missing, full or unavailable. A timeout alone does not count as an outage.
    pub outage: bool,
}

pub(super) struct Batch<'a> {
    pub outbox: &'a Outbox,
    pub publisher: &'a Publisher,
    pub config: &'a RelayConfig,
    pub claim: Claim,
    pub lease: Lease,
}

impl Batch<'_> {
    /// Publishes the events and records the results. The lease is renewed meanwhile, so a batch may
    /// take longer than one lease period.
    pub async fn run(self, shutdown: &CancellationToken) -> sqlx::Result<BatchReport> {
        let mut report = tokio::select! {
            report = self.publish(shutdown) => report?,
            never = self.keep_lease() => never,
        };
        report.taken_over = report.claimed
            - report.published
            - report.failed
            - report.rescheduled
            - report.released;
        if report.taken_over > 0 {
            metrics::counter!(metric::LOST_LEASES).increment(report.taken_over as u64);
            tracing::warn!(events = report.taken_over, lease_id = %self.claim.lease_id, "the relay lost its lease; another relay publishes the events");
        }
        metrics::histogram!(metric::BATCH_SECONDS).record(self.lease.started_at.elapsed());
        Ok(report)
    }

    /// Renews the lease for as long as the batch runs.
    ///
    /// A publish may start only while the lease has at least `publish_timeout` left, so the renewal
    /// is sent halfway to that point. With a lease of 8 s and a timeout of 5 s, a publish may start
    /// during the first 3 s, and the lease is renewed after 1.5 s.
    async fn keep_lease(&self) -> ! {
        let ids = column(&self.claim.events, |claimed| claimed.event.id);
        let duration = self.lease.duration;
        let publish_timeout = self.config.publish_timeout;
        let renew_below = publish_timeout + duration.saturating_sub(publish_timeout) / 2;
        loop {
            let until_due = self.lease.remaining().saturating_sub(renew_below);
            // The minimum wait keeps this loop from spinning while renewals fail.
            sleep(until_due.max(duration / 20)).await;
            let sent_at = Instant::now();
            let renew = store::renew(&self.outbox.db, self.claim.lease_id, duration, &ids);
            match with_db_timeout(renew).await {
                // Another relay has taken the events over, so there is nothing to renew. `publish`
                // starts no further event once the lease has too little time left.
                Ok(0) => std::future::pending().await,
                Ok(_) => self.lease.renewed(sent_at),
                Err(error) => tracing::debug!(
                    error = error_chain(&error),
                    "the relay could not renew its lease, and tries again"
                ),
            }
        }
    }

    /// Publishes the aggregates concurrently, and records the results as the aggregates finish.
    async fn publish(&self, shutdown: &CancellationToken) -> sqlx::Result<BatchReport> {
        let Claim { events, stats, .. } = &self.claim;
        // Start a publish only if it will end within the lease, even when it times out. Otherwise
        // another relay could claim the event and publish it a second time.
        let may_begin =
            &|| !shutdown.is_cancelled() && self.lease.remaining() >= self.config.publish_timeout;
        let aggregates = events
            .chunk_by(|one, next| one.event.aggregate == next.event.aggregate)
            .collect();
        let mut in_flight = self
            .publisher
            .publish_all(aggregates, stats.high_watermark, may_begin)
            .await;
        let mut report = BatchReport {
            seen: stats.candidates as usize,
            claimed: events.len(),
            ..BatchReport::default()
        };
        while !in_flight.is_empty() {
            let finished = in_flight
                .by_ref()
                .take_until(sleep(RECORD_INTERVAL))
                .collect()
                .await;
            self.record_results(finished, &mut report).await?;
        }
        // A broker that has taken any event of the batch is not down.
        report.outage &= report.published == 0;
        Ok(report)
    }

    /// Marks the acknowledged events of the `finished` aggregates, records their failures, and
    /// releases all their other events.
    async fn record_results(
        &self,
        finished: Vec<AggregateAcks<'_>>,
        report: &mut BatchReport,
    ) -> sqlx::Result<()> {
        let Outbox { db, health, .. } = self.outbox;
        let lease_id = self.claim.lease_id;
        let mut acked = Vec::new();
        let mut failures = Vec::new();
        // An event leaves this map when it is marked or has a failure. The rest is released.
        let mut unrecorded: HashMap<Uuid, &ClaimedEvent> = HashMap::new();
        for AggregateAcks {
            events,
            acks,
            failure,
        } in finished
        {
            unrecorded.extend(events.iter().map(|claimed| (claimed.event.id, claimed)));
            acked.extend(
                std::iter::zip(events, &acks)
                    .map(|(claimed, ack)| (claimed.event.id, ack.stream_sequence)),
            );
            if let Some(failure) = failure {
                report.outage |= failure.kind == FailureKind::Transient;
                failures.push(self.classify_failure(&events[acks.len()], &failure));
                unrecorded.remove(&events[acks.len()].event.id);
            }
        }
        if !acked.is_empty() {
            health.recover(PUBLISHING);
            crash_point!("relay.after_ack");
            let marked = self
                .retry_while_leased(|| {
                    store::mark_published(db, lease_id, self.claim.stats.stream_epoch, &acked)
                })
                .await?;
            crash_point!("relay.after_mark");
            report.published += marked.len();
            for (claimed, seconds) in marked
                .iter()
                .filter_map(|(id, seconds)| Some((unrecorded.remove(id)?, seconds)))
            {
                metric::published(&claimed.event.event_type, claimed.attempts + 1, *seconds);
            }
        }
        if !failures.is_empty() {
            let recorded = self
                .retry_while_leased(|| store::record_failures(db, lease_id, &failures))
                .await?;
            let failed = failures
                .iter()
                .filter(|failure| failure.retry_in.is_none())
                .count()
                .min(recorded);
            report.failed += failed;
            report.rescheduled += recorded - failed;
        }
        if !unrecorded.is_empty() {
            let ids: Vec<Uuid> = unrecorded.into_keys().collect();
            report.released += self
                .retry_while_leased(|| store::release(db, lease_id, &ids))
                .await?;
        }
        Ok(())
    }

    /// Runs `write`, and repeats it after an error for as long as the lease had left at the first
    /// try.
    ///
    /// The retries are worthwhile because an event that is published but not marked will be
    /// published again, as a duplicate.
    async fn retry_while_leased<T, F: Future<Output = sqlx::Result<T>>>(
        &self,
        write: impl Fn() -> F,
    ) -> sqlx::Result<T> {
        let deadline = Instant::now() + self.lease.remaining();
        loop {
            let result = with_db_timeout(write()).await;
            self.outbox.health.report("marking", &result);
            if result.is_ok() || deadline <= Instant::now() {
                return result;
            }
            sleep(RECORD_RETRY_DELAY).await;
        }
    }

    /// Decides what happens to an event whose publish has failed.
    ///
    /// - If the broker is at fault, the event backs off, and the failure does not count as an
    ///   attempt. Otherwise a long outage would use up the attempts of every pending event.
    /// - If the message can never be published, for example because it is too large, the event is
    ///   failed at once.
    /// - An unrecognised error counts as an attempt. The event backs off, and is failed after
    ///   `max_attempts` attempts.
    fn classify_failure(&self, claimed: &ClaimedEvent, failure: &PublishFailure) -> Failure {
        let ClaimedEvent {
            event,
            attempts,
            retries,
            ..
        } = claimed;
        let error = failure.to_string();
        if failure.kind.is_transient() {
            self.outbox.health.report_failure(
                PUBLISHING,
                format!("the broker takes no events: {error}"),
                None,
            );
            let retry_in = Some(
                self.config
                    .backoff
                    .delay_up_to(MAX_TRANSIENT_DELAY, *retries as u32 + 1),
            );
            return Failure {
                id: event.id,
                error,
                attempts: *attempts,
                retry_in,
            };
        }
        let attempts = attempts + 1;
        let is_final =
            failure.kind == FailureKind::Permanent || attempts as u32 >= self.config.max_attempts;
        let aggregate_id = &event.aggregate.key;
        let correlation_id = event
            .context
            .as_ref()
            .map(|context| &context.correlation_id);
        let trace_id = event.context.as_ref().and_then(EventContext::trace_id);
        if is_final {
            metric::count(metric::FAILED, &event.event_type);
            tracing::error!(event_id = %event.id, aggregate_id, correlation_id, trace_id, attempts, error, "the event cannot be published");
        } else {
            tracing::warn!(event_id = %event.id, aggregate_id, correlation_id, trace_id, attempts, error, "the event was not published yet");
        }
        Failure {
            id: event.id,
            error,
            attempts,
            retry_in: (!is_final).then(|| self.config.backoff.delay(attempts as u32)),
        }
    }
}
