//! Exports spans with OpenTelemetry's messaging conventions. Each event carries the `traceparent`
//! of its cause, so one trace covers request, outbox, stream and inbox.

use std::collections::HashMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use opentelemetry::propagation::TextMapPropagator;
use opentelemetry::trace::{TraceContextExt, TracerProvider};
use opentelemetry::{Context, global};
use opentelemetry_otlp::{SpanExporter, WithExportConfig};
use opentelemetry_sdk::Resource;
use opentelemetry_sdk::error::OTelSdkResult;
use opentelemetry_sdk::propagation::TraceContextPropagator;
use opentelemetry_sdk::trace::{SdkTracer, SdkTracerProvider, SpanData};
use outbox_core::telemetry::{TraceLink, may_export_spans};
use reqwest::Url;
use tracing::Span;
use tracing_opentelemetry::OpenTelemetrySpanExt;

use crate::config::variables::{PADDED, is_padded};
use crate::start::StartError;

const TRACEPARENT: &str = "traceparent";
const TRACES_PATH: &str = "/v1/traces";

/// The URL of an OTLP receiver over HTTP, and the variable from which it comes.
pub(crate) struct Endpoint {
    variable: &'static str,
    url: String,
}

impl Endpoint {
    /// Returns `None` if no spans are to be exported. `base` is `OTEL_EXPORTER_OTLP_ENDPOINT`.
    ///
    /// As OpenTelemetry's specification says, the variable for traces wins, and gets no path added.
    pub fn find(base: Option<&str>) -> Option<Self> {
        let variable = "OTEL_EXPORTER_OTLP_TRACES_ENDPOINT";
        if let Some(url) = read_variable(variable) {
            return Some(Self { variable, url });
        }
        let base = base.filter(|base| !base.is_empty())?;
        // Some providers hand out the base, and others the whole URL.
        let base = base.trim_end_matches('/').trim_end_matches(TRACES_PATH);
        Some(Self {
            variable: "OTEL_EXPORTER_OTLP_ENDPOINT",
            url: format!("{base}{TRACES_PATH}"),
        })
    }
}

/// An empty variable counts as unset.
fn read_variable(name: &str) -> Option<String> {
    let value = std::env::var(name).ok()?.trim().to_owned();
    (!value.is_empty()).then_some(value)
}

/// The SDK reads the variables for sampling and batching itself, and takes its default for a value
/// that ends in a newline. It does trim the headers.
fn check_variables() -> Result<(), StartError> {
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        let is_trimmed = ["_ENDPOINT", "_HEADERS", "_SERVICE_NAME"]
            .iter()
            .any(|end| name.ends_with(end));
        if name.starts_with("OTEL_") && !is_trimmed && is_padded(&variable) {
            return Err(StartError::setting(name, PADDED));
        }
    }
    Ok(())
}

/// An exporter of spans to `endpoint`.
pub(crate) fn exporter(
    Endpoint { variable, url }: Endpoint,
    service: &str,
) -> Result<(SdkTracerProvider, SdkTracer), StartError> {
    check_variables()?;
    let exporter = SpanExporter::builder()
        .with_http()
        .with_endpoint(without_login(url))
        .build();
    let exporter = exporter.map_err(|error| {
        let problem = format!("{error}; write a URL that begins with https:// or http://");
        StartError::setting(variable, problem)
    })?;
    let exporter = LoggingExporter {
        exporter,
        variable,
        is_failing: AtomicBool::new(false),
    };
    let name = read_variable("OTEL_SERVICE_NAME").unwrap_or_else(|| service.to_owned());
    let resource = Resource::builder().with_service_name(name).build();
    let provider = SdkTracerProvider::builder()
        .with_batch_exporter(exporter)
        .with_resource(resource)
        .build();
    let tracer = provider.tracer(env!("CARGO_PKG_NAME"));
    Ok((provider, tracer))
}

/// The exporter never sends a login that is in its URL, but its HTTP client would log that login.
/// A text that is no URL stays as it is, for the exporter to refuse.
fn without_login(endpoint: String) -> String {
    let Ok(mut url) = Url::parse(&endpoint) else {
        return endpoint;
    };
    // These fail only for a URL without a host, which cannot have a login either.
    let _ = url.set_password(None);
    let _ = url.set_username("");
    url.into()
}

/// Logs when exports begin to fail, and when they succeed again. The SDK's own log would have a line
/// for each lost batch, which under load is many lines a second.
#[derive(Debug)]
struct LoggingExporter {
    exporter: SpanExporter,
    variable: &'static str,
    is_failing: AtomicBool,
}

impl opentelemetry_sdk::trace::SpanExporter for LoggingExporter {
    async fn export(&self, batch: Vec<SpanData>) -> OTelSdkResult {
        let result = self.exporter.export(batch).await;
        let was_failing = self.is_failing.swap(result.is_err(), Ordering::Relaxed);
        match &result {
            Err(error) if !was_failing => tracing::warn!(
                %error,
                "the trace receiver takes no spans, so they are dropped; check that {} speaks HTTP \
                 and not gRPC, and check the credentials in OTEL_EXPORTER_OTLP_HEADERS",
                self.variable
            ),
            Ok(()) if was_failing => tracing::info!("the trace receiver takes spans again"),
            _ => {}
        }
        result
    }

    fn shutdown_with_timeout(&self, timeout: Duration) -> OTelSdkResult {
        self.exporter.shutdown_with_timeout(timeout)
    }

    fn set_resource(&mut self, resource: &Resource) {
        self.exporter.set_resource(resource);
    }
}

/// Lets your own requests carry a `traceparent` in the usual way, through OpenTelemetry's global
/// propagator. The default propagator writes no header. If you have installed another, that one stays.
pub(crate) fn install_propagator() {
    if global::get_text_map_propagator(|propagator| propagator.fields().next().is_none()) {
        global::set_text_map_propagator(TraceContextPropagator::new());
    }
}

/// How relay and consumer join their spans to traces.
pub fn trace_link() -> TraceLink {
    TraceLink::new(join, traceparent)
}

/// Makes `span` a part of the trace of its cause, and links it to its cause.
pub(crate) fn join(span: &Span, traceparent: &str) {
    if !may_export_spans() {
        return;
    }
    let cause = read(traceparent);
    span.add_link(cause.span().span_context().clone());
    let _ = span.set_parent(cause);
}

/// The `traceparent` of what `span` causes; `None` without an exporter.
pub(crate) fn traceparent(span: &Span) -> Option<String> {
    if !may_export_spans() {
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
