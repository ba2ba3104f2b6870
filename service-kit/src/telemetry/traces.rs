//! Exports spans with OpenTelemetry's messaging conventions. Each event carries the `traceparent`
//! of its cause, so one trace covers request, outbox, stream and inbox. Without an exporter, no
//! spans are created.

use std::collections::HashMap;

use opentelemetry::Context;
use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider};
use outbox_core::telemetry::TraceLink;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::start::StartError;

const TRACEPARENT: &str = "traceparent";

/// An exporter of spans to `endpoint`, the base of an OTLP receiver over HTTP.
pub(crate) fn exporter(
    endpoint: &str,
    service: &str,
) -> Result<(SdkTracerProvider, SdkTracer), StartError> {
    // TLS needs a provider of cryptography. A second call changes nothing.
    let _ = async_nats::rustls::crypto::ring::default_provider().install_default();
    let endpoint = format!("{}/v1/traces", endpoint.trim_end_matches('/'));
    let exporter = SpanExporter::builder()
        .with_http()
        .with_endpoint(endpoint)
        .build();
    let exporter =
        exporter.map_err(|error| StartError::setting("OTEL_EXPORTER_OTLP_ENDPOINT", error))?;
    let resource = Resource::builder()
        .with_service_name(service.to_owned())
        .build();
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource)
        .build();
    let tracer = provider.tracer(env!("CARGO_PKG_NAME"));
    Ok((provider, tracer))
}

/// How relay and consumer join their spans to traces.
pub fn trace_link() -> TraceLink {
    TraceLink { join, traceparent }
}

/// Makes `span` a part of the trace of its cause, and links it to its cause.
pub(crate) fn join(span: &Span, traceparent: &str) {
    if span.is_disabled() {
        return;
    }
    let cause = read(traceparent);
    span.add_link(cause.span().span_context().clone());
    let _ = span.set_parent(cause);
}

/// The `traceparent` of what `span` causes; `None` without an exporter.
pub(crate) fn traceparent(span: &Span) -> Option<String> {
    if span.is_disabled() {
        return None;
    }
    write(&span.context())
}

/// A `traceparent` as the propagator understands it; `None` if it is not one.
pub(crate) fn valid_traceparent(value: &str) -> Option<String> {
    write(&read(value))
}

fn read(traceparent: &str) -> Context {
    let carrier = HashMap::from([(TRACEPARENT.to_owned(), traceparent.to_owned())]);
    // Not the span that is current here: it is no part of the trace of this request.
    TraceContextPropagator::new().extract_with_context(&Context::new(), &carrier)
}

fn write(context: &Context) -> Option<String> {
    let mut carrier = HashMap::new();
    TraceContextPropagator::new().inject_context(context, &mut carrier);
    carrier.remove(TRACEPARENT)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_invalid_traceparent_is_dropped() {
        let valid = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        assert_eq!(valid_traceparent(valid).as_deref(), Some(valid));
        for wrong in [
            "",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7",
            "00-00000000000000000000000000000000-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-0000000000000000-01",
            "00-4BF92F3577B34DA6A3CE929D0E0E4736-00f067aa0ba902b7-01",
            "ff-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01",
            "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01-more",
        ] {
            assert_eq!(valid_traceparent(wrong), None, "{wrong}");
        }
    }
}
