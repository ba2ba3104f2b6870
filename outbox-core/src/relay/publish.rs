//! The relay's second step: sends claimed events to the broker, in the order of each aggregate.
//!
//! The relay sends event 2 of order 42 only after the broker has acknowledged event 1. If both were
//! sent at once, the broker could refuse event 1 and store event 2, and the retry of event 1 would
//! arrive out of order. An atomic batch needs no such wait, because the broker stores all of its
//! messages or none. Different aggregates have no order among them, so they are published
//! concurrently.
//!
//! Each attempt is also measured and traced here.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use super::atomic;
use super::gate::StreamGate;
use super::store::ClaimedEvent;
use crate::nats::stream::{Ack, FailureKind, OutboxStream, PublishFailure};
use crate::telemetry::metric;
use crate::telemetry::trace::{TRACE, TraceLink, mark_failed};

/// The name under which failures to publish appear in the service's health.
pub(crate) const PUBLISHING: &str = "publishing";

/// How far the relay has come with the events of one aggregate.
#[derive(Debug)]
pub(crate) struct AggregateAcks<'a> {
    /// The aggregate's claimed events, in sequence order.
    pub events: &'a [ClaimedEvent],
    /// The acks so far: `acks[0]` belongs to `events[0]`, and so on. The next event to publish is
    /// therefore `events[acks.len()]`.
    pub acks: Vec<Ack>,
    /// Why the publish of the next event failed. `None` if all events have an ack, or if the relay
    /// stopped without a failure, for example at shutdown.
    pub failure: Option<PublishFailure>,
}

/// Sends events to the stream. All batches of a relay share one publisher.
#[derive(Debug)]
pub(crate) struct Publisher {
    pub stream: OutboxStream,
    pub gate: StreamGate,
    /// How long a publish waits for its ack.
    pub timeout: Duration,
    pub trace_link: TraceLink,
}

impl Publisher {
    /// Publishes the events of each aggregate in order, and the aggregates concurrently. Returns
    /// one future for each aggregate, which the caller must poll.
    ///
    /// If there are enough events, they are first sent as one atomic batch. Each event that has no
    /// ack after that is published singly. No publish starts once `may_begin` returns false.
    ///
    /// `high_watermark` is the highest stream sequence of a published event, read before the first
    /// publish. The gate compares each ack with that number to notice a stream that has lost
    /// messages.
    pub async fn publish_all<'a>(
        &self,
        aggregates: Vec<&'a [ClaimedEvent]>,
        high_watermark: i64,
        may_begin: impl Fn() -> bool + Copy,
    ) -> FuturesUnordered<impl Future<Output = AggregateAcks<'a>>> {
        let mut batch_acks = HashMap::new();
        if let Some(events) = atomic::select(&self.stream, &aggregates)
            && may_begin()
        {
            let spans: Vec<_> = events.iter().map(|claimed| self.span(claimed)).collect();
            batch_acks = atomic::publish(&self.stream, &events, &spans).await;
            batch_acks.retain(|_, ack| self.gate.accepts_ack(ack, high_watermark));
        }
        let publish_rest = |events: &'a [ClaimedEvent]| {
            let acks = events
                .iter()
                .map_while(|claimed| batch_acks.remove(&claimed.event.id))
                .collect();
            self.publish_in_order(
                AggregateAcks {
                    events,
                    acks,
                    failure: None,
                },
                high_watermark,
                may_begin,
            )
        };
        aggregates.into_iter().map(publish_rest).collect()
    }

    /// Publishes each event that has no ack yet, and waits for the event's ack before it sends the
    /// next event.
    ///
    /// The first failure ends the loop, because the later events must not overtake the failed
    /// event. An ack that the gate does not accept ends the loop too. That event has not failed, so
    /// it is released for a later claim.
    async fn publish_in_order<'a>(
        &self,
        mut progress: AggregateAcks<'a>,
        high_watermark: i64,
        may_begin: impl Fn() -> bool,
    ) -> AggregateAcks<'a> {
        while let Some(claimed) = progress.events.get(progress.acks.len())
            // An event that is too large fails without being sent. It makes its claim slow, so if it
            // needed time left on the lease, it could be released and claimed again for ever.
            && (claimed.event.is_too_large() || may_begin())
        {
            match self.publish(claimed).await {
                Ok(ack) if self.gate.accepts_ack(&ack, high_watermark) => progress.acks.push(ack),
                Ok(_) => break,
                Err(failure) => {
                    return AggregateAcks {
                        failure: Some(failure),
                        ..progress
                    };
                }
            }
        }
        progress
    }

    /// Publishes an event and waits for its ack.
    async fn publish(&self, claimed: &ClaimedEvent) -> Result<Ack, PublishFailure> {
        let started_at = Instant::now();
        let span = self.span(claimed);
        let result = match claimed.to_message(self.stream.spec()) {
            Ok(message) => timeout(
                self.timeout,
                self.stream.publish(message).instrument(span.clone()),
            )
            .await
            .unwrap_or_else(|_| Err(PublishFailure::new(FailureKind::Timeout, "no ack in time"))),
            Err(error) => Err(PublishFailure::new(FailureKind::Permanent, error)),
        };
        metrics::histogram!(metric::PUBLISH_SECONDS).record(started_at.elapsed());
        match &result {
            Ok(ack) if ack.duplicate => metrics::counter!(metric::BROKER_DUPLICATES).increment(1),
            Ok(_) => {}
            Err(failure) => {
                let event_type = claimed.event.event_type.clone();
                let kind = failure.kind.to_string();
                mark_failed(&span, &kind);
                metrics::counter!(metric::PUBLISH_FAILURES, "event_type" => event_type, "kind" => kind).increment(1);
            }
        }
        result
    }

    /// Creates the span of one publish, connected to the trace in which the event was appended.
    fn span(&self, claimed: &ClaimedEvent) -> Span {
        let event = &claimed.event;
        let span = tracing::trace_span!(
            target: TRACE, "publish", otel.name = format!("publish {}", event.event_type), otel.kind = "producer",
            messaging.system = "nats", messaging.operation.name = "publish", messaging.operation.type = "send",
            messaging.destination.name = self.stream.spec().name, messaging.message.id = %event.id,
            aggregate_id = event.aggregate.key, attempt = claimed.attempts + 1,
            otel.status_code = Empty, error.type = Empty,
        );
        self.trace_link.caused_by(
            span,
            event
                .context
                .as_ref()
                .and_then(|context| context.traceparent.as_deref()),
        )
    }
}
