//! The spans of relay and consumer, and how they join the trace of the request that caused them.
//!
//! This crate creates plain `tracing` spans and knows no exporter. The program that exports them
//! passes a [`TraceLink`], because only the exporter can turn a span into a `traceparent` and back.

use tracing::Span;
use tracing::field::Empty;
use tracing::level_filters::LevelFilter;

use crate::event::Envelope;

/// The target of the library's spans.
///
/// The span `process` of an event gives your handler's log lines their ids. Its level is `error`, so
/// that it exists even if you log only warnings. If you export spans, enable this target at the level
/// `trace`, which adds the span `publish` and the attributes of OpenTelemetry's conventions.
pub const TRACE: &str = "trace";

/// Returns false if no subscriber takes the level `trace`, as an exporter of [`TRACE`] does. A span
/// then gets only its ids, because a plain subscriber prints all fields of a span in each log line.
///
/// `tracing::enabled!` would be more exact. But a layer with a filter of its own remembers its
/// answer to that macro, and would then miss the next span.
pub fn may_export_spans() -> bool {
    LevelFilter::current() == LevelFilter::TRACE
}

/// Marks a span as failed, as OpenTelemetry's conventions ask in "Recording errors". The span must
/// have declared both fields. `error_type` is a short name from a closed set, and never the text of
/// an error, because that text can quote data.
pub fn mark_failed(span: &Span, error_type: &str) {
    span.record("otel.status_code", "error")
        .record("error.type", error_type);
}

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
        // An aggregate batch creates this span within the span of another event, which must not
        // become the parent.
        let span = tracing::error_span!(
            target: TRACE,
            parent: None,
            "process",
            correlation_id = envelope.context.correlation_id,
            event_id = %envelope.id,
            aggregate_id = envelope.aggregate.key,
            trace_id = Empty,
            outcome = Empty,
            error.type = Empty,
            otel.status_code = Empty,
            otel.name = Empty,
            otel.kind = Empty,
            messaging.system = Empty,
            messaging.operation.name = Empty,
            messaging.operation.type = Empty,
            messaging.consumer.group.name = Empty,
            messaging.message.id = Empty,
        );
        if may_export_spans() {
            span.record("otel.name", format!("process {}", envelope.event_type))
                .record("otel.kind", "consumer")
                .record("messaging.system", "nats")
                .record("messaging.operation.name", "process")
                .record("messaging.operation.type", "process")
                .record("messaging.consumer.group.name", consumer)
                .record("messaging.message.id", envelope.id.to_string());
        }
        let span = self.caused_by(span, envelope.context.traceparent.as_deref());
        if let Some(traceparent) = (self.traceparent)(&span) {
            envelope.context.traceparent = Some(traceparent);
        }
        if let Some(trace_id) = envelope.context.trace_id() {
            span.record("trace_id", trace_id);
        }
        span
    }
}
