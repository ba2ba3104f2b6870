//! Publishes the events of an aggregate in order, and measures and traces each attempt.

use std::panic::AssertUnwindSafe;
use std::time::Instant;

use futures::FutureExt;
use tokio::time::timeout;
use tracing::{Instrument, Span};

use crate::event::{StreamSpec, WireMessage};
use crate::measure;
use crate::relay::Relay;
use crate::relay::outbox::ClaimedEvent;
use crate::stream::{Ack, FailureKind, PublishFailure};
use crate::trace::TRACE;
use crate::wire::{MESSAGE_ID, WireError};

/// Readiness and log name the publishing to the stream by this.
pub(crate) const PUBLISHING: &str = "publishing";

/// How far the events of one aggregate have come.
#[derive(Debug)]
pub(crate) struct Outcome<'a> {
    /// In order.
    pub events: &'a [ClaimedEvent],
    /// One for each event that the stream has, from the first on.
    pub acks: Vec<Ack>,
    /// Why the next one has none.
    pub failure: Option<PublishFailure>,
}

impl Relay {
    /// Publishes the events of one aggregate, each after the ack of the one before it, while `may_begin` allows the next.
    /// `highest_sequence` is the highest stream sequence of a published event, from before the first publish.
    pub(crate) async fn publish_in_order<'a>(
        &self,
        events: &'a [ClaimedEvent],
        highest_sequence: i64,
        may_begin: impl Fn() -> bool,
    ) -> Outcome<'a> {
        let mut outcome = Outcome { events, acks: Vec::with_capacity(events.len()), failure: None };
        for claimed in events {
            if !may_begin() {
                break;
            }
            match self.publish(claimed).await {
                Ok(ack) if self.is_held(&ack, highest_sequence) => outcome.acks.push(ack),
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
        let publishing = async {
            let message = message_of(claimed, self.stream.name());
            let message = message.map_err(|error| PublishFailure::new(FailureKind::Permanent, error))?;
            self.stream.publish(message).await
        };
        let publishing = AssertUnwindSafe(publishing.instrument(self.span(claimed))).catch_unwind();
        let started = Instant::now();
        let result = match timeout(self.config.publish_timeout, publishing).await {
            Ok(Ok(result)) => result,
            Ok(Err(_panic)) => Err(PublishFailure::new(FailureKind::Permanent, "publishing it panicked")),
            Err(_elapsed) => Err(PublishFailure::new(FailureKind::Timeout, "no ack in time")),
        };
        metrics::histogram!(measure::PUBLISH_SECONDS).record(started.elapsed());
        match &result {
            Ok(ack) if ack.duplicate => metrics::counter!(measure::BROKER_DUPLICATES).increment(1),
            Ok(_) => {}
            Err(failure) => {
                let (event_type, kind) = (claimed.event.event_type.clone(), failure.kind.as_str());
                metrics::counter!(measure::PUBLISH_FAILURES, "event_type" => event_type, "kind" => kind).increment(1);
            }
        }
        result
    }

    /// Does this ack prove that the stream keeps the event?
    fn is_held(&self, ack: &Ack, highest_sequence: i64) -> bool {
        if !ack.duplicate && ack.stream_sequence <= highest_sequence {
            // The stream gave this sequence before, so it went back.
            self.comparison.suspect_from(highest_sequence);
            return false;
        }
        // On a new connection, the client first sends what it could not send before. Those events may take the places
        // of forgotten ones, so no ack counts before the comparison.
        self.comparison.connection() == self.stream.broker().connections()
    }

    fn span(&self, claimed: &ClaimedEvent) -> Span {
        let event = &claimed.event;
        let span = tracing::trace_span!(
            target: TRACE, "publish", otel.name = format!("publish {}", event.event_type), otel.kind = "producer",
            messaging.system = "nats", messaging.operation.name = "publish", messaging.operation.type = "send",
            messaging.destination.name = self.stream.name().name, messaging.message.id = %event.id,
            aggregate_id = %event.aggregate.id, attempt = claimed.attempts + 1,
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
