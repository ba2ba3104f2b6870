//! Publishes the events of an aggregate in order, and measures and traces each attempt.

use std::time::{Duration, Instant};

use tokio::time::timeout;
use tracing::{Instrument, Span};

use super::fence::StreamFence;
use super::store::ClaimedEvent;
use crate::event::{StreamSpec, WireMessage};
use crate::measure;
use crate::stream::{Ack, FailureKind, OutboxStream, PublishFailure};
use crate::trace::{TRACE, TraceLink};
use crate::wire::{MESSAGE_ID, WireError};

/// Health component.
pub(crate) const PUBLISHING: &str = "publishing";

/// How far the events of one aggregate have come.
#[derive(Debug)]
pub(crate) struct Progress<'a> {
    /// In order.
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
    /// Publishes the events of one aggregate, each after the ack of the one before it, while `may_begin` allows the next.
    /// `high_watermark` is the highest stream sequence of a published event, from before the first publish.
    pub(crate) async fn publish_in_order<'a>(
        &self,
        events: &'a [ClaimedEvent],
        high_watermark: i64,
        may_begin: impl Fn() -> bool,
    ) -> Progress<'a> {
        let mut outcome = Progress { events, acks: Vec::with_capacity(events.len()), failure: None };
        for claimed in events {
            if !may_begin() {
                break;
            }
            match self.publish(claimed).await {
                Ok(ack) if self.fence.validate_ack(&ack, high_watermark) => outcome.acks.push(ack),
                Ok(_) => break,
                Err(failure) => {
                    outcome.failure = Some(failure);
                    break;
                }
            }
        }
        outcome
    }

    /// Publishes an event and waits for its ack.
    async fn publish(&self, claimed: &ClaimedEvent) -> Result<Ack, PublishFailure> {
        let started = Instant::now();
        let result = match message_of(claimed, self.stream.name()) {
            Ok(message) => timeout(self.timeout, self.stream.publish(message).instrument(self.span(claimed)))
                .await
                .unwrap_or_else(|_| Err(PublishFailure::new(FailureKind::Timeout, "no ack in time"))),
            Err(error) => Err(PublishFailure::new(FailureKind::Permanent, error)),
        };
        metrics::histogram!(measure::PUBLISH_SECONDS).record(started.elapsed());
        match &result {
            Ok(ack) if ack.duplicate => metrics::counter!(measure::BROKER_DUPLICATES).increment(1),
            Ok(_) => {}
            Err(failure) => {
                let (event_type, kind) = (claimed.event.event_type.clone(), failure.kind.to_string());
                metrics::counter!(measure::PUBLISH_FAILURES, "event_type" => event_type, "kind" => kind).increment(1);
            }
        }
        result
    }

    fn span(&self, claimed: &ClaimedEvent) -> Span {
        let event = &claimed.event;
        let span = tracing::trace_span!(
            target: TRACE, "publish", otel.name = format!("publish {}", event.event_type), otel.kind = "producer",
            messaging.system = "nats", messaging.operation.name = "publish", messaging.operation.type = "send",
            messaging.destination.name = self.stream.name().name, messaging.message.id = %event.id,
            aggregate_id = event.aggregate.key, attempt = claimed.attempts + 1,
        );
        self.trace_link.caused_by(span, event.context.as_ref().and_then(|context| context.traceparent.as_deref()))
    }
}

/// The message of a claimed event. Its message id is the event id, until the event is published again: the broker may
/// still know that id, and would drop the message.
fn message_of(claimed: &ClaimedEvent, stream: &StreamSpec) -> Result<WireMessage, WireError> {
    let mut message = claimed.event.to_message(stream)?;
    if claimed.republished > 0 {
        message.headers.insert(MESSAGE_ID.to_owned(), format!("{}:{}", claimed.event.id, claimed.republished));
    }
    Ok(message)
}
