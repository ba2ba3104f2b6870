//! Publishes the events of an aggregate in order, and measures and traces each attempt.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use futures::stream::FuturesUnordered;
use tokio::time::timeout;
use tracing::{Instrument, Span};

use super::atomic;
use super::fence::StreamFence;
use super::store::ClaimedEvent;
use crate::db::column;
use crate::nats::stream::{Ack, FailureKind, OutboxStream, PublishFailure};
use crate::telemetry::metric;
use crate::telemetry::trace::{TRACE, TraceLink};

/// Health component.
pub(crate) const PUBLISHING: &str = "publishing";

/// The publish progress of one aggregate.
#[derive(Debug)]
pub(crate) struct Progress<'a> {
    pub events: &'a [ClaimedEvent],
    /// One for each event that the stream has, from the first on.
    pub acks: Vec<Ack>,
    /// Why the next one has none.
    pub failure: Option<PublishFailure>,
}

#[derive(Debug)]
pub(crate) struct Publisher {
    pub stream: OutboxStream,
    pub fence: StreamFence,
    pub timeout: Duration,
    pub trace_link: TraceLink,
}

impl Publisher {
    /// Publishes the events of each aggregate in order, and the aggregates concurrently, while
    /// `may_begin` allows it. `high_watermark` is the highest stream sequence of a published event,
    /// from before the first publish.
    pub async fn publish_all<'a>(
        &self,
        aggregates: Vec<&'a [ClaimedEvent]>,
        high_watermark: i64,
        may_begin: impl Fn() -> bool + Copy,
    ) -> FuturesUnordered<impl Future<Output = Progress<'a>>> {
        let mut batch_acks = HashMap::new();
        if let Some(events) = atomic::select(&self.stream, &aggregates)
            && may_begin()
        {
            let _spans = column(&events, |claimed| self.span(claimed));
            batch_acks = atomic::publish(&self.stream, &events).await;
            batch_acks.retain(|_, ack| self.fence.validate_ack(ack, high_watermark));
        }
        let publish_rest = |events: &'a [ClaimedEvent]| {
            let acks = events
                .iter()
                .map_while(|claimed| batch_acks.remove(&claimed.event.id))
                .collect();
            self.publish_in_order(
                Progress {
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

    /// Publishes each event that has no ack yet, after the ack of the one before it.
    async fn publish_in_order<'a>(
        &self,
        mut progress: Progress<'a>,
        high_watermark: i64,
        may_begin: impl Fn() -> bool,
    ) -> Progress<'a> {
        while let Some(claimed) = progress.events.get(progress.acks.len())
            && may_begin()
        {
            match self.publish(claimed).await {
                Ok(ack) if self.fence.validate_ack(&ack, high_watermark) => progress.acks.push(ack),
                Ok(_) => break,
                Err(failure) => {
                    return Progress {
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
        let result = match claimed.to_message(self.stream.spec()) {
            Ok(message) => timeout(
                self.timeout,
                self.stream.publish(message).instrument(self.span(claimed)),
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
                metrics::counter!(metric::PUBLISH_FAILURES, "event_type" => event_type, "kind" => kind).increment(1);
            }
        }
        result
    }

    fn span(&self, claimed: &ClaimedEvent) -> Span {
        let event = &claimed.event;
        let span = tracing::trace_span!(
            target: TRACE, "publish", otel.name = format!("publish {}", event.event_type), otel.kind = "producer",
            messaging.system = "nats", messaging.operation.name = "publish", messaging.operation.type = "send",
            messaging.destination.name = self.stream.spec().name, messaging.message.id = %event.id,
            aggregate_id = event.aggregate.key, attempt = claimed.attempts + 1,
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
