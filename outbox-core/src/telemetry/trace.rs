//! The spans of relay and consumer, and how they join the trace of the request that caused them.
//!
//! This crate creates plain `tracing` spans and knows no exporter. The program that exports them
//! passes a [`TraceLink`], because only the exporter can turn a span into a `traceparent` and back.

use tracing::Span;

use crate::event::Envelope;

/// The target of all spans. Only their exporter listens to it: without an exporter, no span exists.
pub const TRACE: &str = "trace";

/// How an exporter joins spans to the trace of their cause.
#[derive(Debug, Clone, Copy)]
#[non_exhaustive]
pub struct TraceLink {
    /// Makes the span a part of the trace of this `traceparent`.
    pub join: fn(&Span, traceparent: &str),
    /// The `traceparent` of what the span causes; `None` if the span is not recorded.
    pub traceparent: fn(&Span) -> Option<String>,
}

impl Default for TraceLink {
    fn default() -> Self {
        Self {
            join: |_, _| (),
            traceparent: |_| None,
        }
    }
}

impl TraceLink {
    /// Creates a link from the two functions of your exporter.
    pub fn new(join: fn(&Span, &str), traceparent: fn(&Span) -> Option<String>) -> Self {
        Self { join, traceparent }
    }

    pub(crate) fn caused_by(self, span: Span, traceparent: Option<&str>) -> Span {
        if let Some(traceparent) = traceparent.filter(|_| !span.is_disabled()) {
            (self.join)(&span, traceparent);
        }
        span
    }

    /// The span in which a consumer processes an event. Everything that the event causes joins this
    /// span's trace.
    pub(crate) fn process(self, consumer: &str, envelope: &mut Envelope) -> Span {
        let span = tracing::trace_span!(
            target: TRACE, "process", otel.name = format!("process {}", envelope.event_type), otel.kind = "consumer",
            messaging.system = "nats", messaging.operation.name = "process", messaging.operation.type = "process",
            messaging.consumer.group.name = consumer,
            messaging.message.id = %envelope.id, aggregate_id = envelope.aggregate.key,
        );
        let span = self.caused_by(span, envelope.context.traceparent.as_deref());
        if let Some(traceparent) = (self.traceparent)(&span) {
            envelope.context.traceparent = Some(traceparent);
        }
        span
    }
}
