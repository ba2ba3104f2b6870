//! One claim: publishes its events and records their outcomes.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::StreamExt;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::lease::Lease;
use super::publish::{PUBLISHING, Progress, Publisher};
use super::store::{self, Claim, ClaimedEvent, Failure};
use crate::config::RelayConfig;
use crate::crash_point;
use crate::db::{column, with_db_timeout};
use crate::event::EventContext;
use crate::nats::stream::{FailureKind, PublishFailure};
use crate::outbox::Outbox;
use crate::telemetry::metric;

/// Finished aggregates are recorded at this interval, so that they do not wait for a slow one.
const RECORD_INTERVAL: Duration = Duration::from_millis(250);

const RECORD_RETRY_DELAY: Duration = Duration::from_millis(200);

/// The longest backoff after a failure of the broker, which bounds the delay after it has
/// recovered.
const MAX_TRANSIENT_DELAY: Duration = Duration::from_secs(30);

/// The outcome of one batch, in numbers of events.
#[derive(Debug, Default, Clone, Copy, PartialEq, Eq)]
#[non_exhaustive]
pub struct BatchReport {
    /// Candidates of the claim, eligible or not.
    pub seen: usize,
    /// Leased.
    pub claimed: usize,
    /// Acknowledged by the stream, and marked.
    pub published: usize,
    /// Not acknowledged; retried after a backoff.
    pub rescheduled: usize,
    /// Not acknowledged; only an operator can requeue them.
    pub failed: usize,
    /// Not tried, or without a valid ack; any relay may claim them at once.
    pub released: usize,
    /// Taken over by another relay.
    pub lost: usize,
    /// The broker responded that the stream is missing, full or unavailable.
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
    /// Publishes the batch, and renews its lease meanwhile.
    pub async fn run(self, shutdown: &CancellationToken) -> sqlx::Result<BatchReport> {
        let ids = column(&self.claim.events, |claimed| claimed.event.id);
        let renew = async || {
            Ok(store::renew(
                &self.outbox.db,
                self.claim.lease_id,
                self.config.lease,
                &ids,
            )
            .await?
                > 0)
        };
        let mut report = tokio::select! {
            report = self.publish(shutdown) => report?,
            never = self.lease.keep_alive(self.config.publish_timeout, renew) => match never {},
        };
        report.lost = report.claimed
            - report.published
            - report.failed
            - report.rescheduled
            - report.released;
        if report.lost > 0 {
            metrics::counter!(metric::LOST_LEASES).increment(report.lost as u64);
            tracing::warn!(events = report.lost, lease_id = %self.claim.lease_id, "the relay lost its lease; another one publishes the events");
        }
        metrics::histogram!(metric::BATCH_SECONDS).record(self.lease.started_at.elapsed());
        Ok(report)
    }

    /// Publishes the aggregates concurrently.
    async fn publish(&self, shutdown: &CancellationToken) -> sqlx::Result<BatchReport> {
        let Claim { events, stats, .. } = &self.claim;
        // A publish must end within the lease, or another relay would repeat it.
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
            self.record_outcomes(finished, &mut report).await?;
        }
        report.outage &= report.published == 0;
        Ok(report)
    }

    async fn record_outcomes(
        &self,
        finished: Vec<Progress<'_>>,
        report: &mut BatchReport,
    ) -> sqlx::Result<()> {
        let Outbox { db, health, .. } = self.outbox;
        let lease_id = self.claim.lease_id;
        let mut acked = Vec::new();
        let mut failures = Vec::new();
        let mut unrecorded: HashMap<Uuid, &ClaimedEvent> = HashMap::new();
        for Progress {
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
                    store::mark_published(db, lease_id, self.claim.stats.epoch, &acked)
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

    /// Retries for one lease period, because an event without its mark is published again.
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

    /// The failure policy: every failure backs off, and it counts as an attempt unless the broker
    /// is at fault.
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
