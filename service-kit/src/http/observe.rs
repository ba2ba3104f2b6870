//! The layer that gives each request its span, its metrics, its timeout and its log line.

use std::time::{Duration, Instant};

use axum::extract::{MatchedPath, Request, State};
use axum::http::{HeaderName, Method, StatusCode};
use axum::middleware::Next;
use axum::response::{IntoResponse, Response};
use outbox_core::EventContext;
use outbox_core::db::DbErrorClass;
use outbox_core::telemetry::{Health, TRACE, mark_failed, may_export_spans};
use tokio::time::timeout;
use tracing::field::Empty;
use tracing::{Instrument, Span};

use crate::config::HttpArgs;
use crate::health::REQUESTS;
use crate::http::headers::single;
use crate::http::problem::{Cause, OUTCOME_UNKNOWN, Problem};
use crate::http::refusals::{Refusal, Refusals};
use crate::telemetry::metrics::{HTTP_RESPONSES, HTTP_SECONDS};
use crate::telemetry::traces;

pub const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");

/// Prometheus sees only increases. If the series of server errors began with the first 30 of them, no
/// alert would notice those 30.
pub fn start_counters() {
    for status in [200, 500] {
        response_counter(status).increment(0);
    }
}

/// A closed set, to bound label cardinality.
fn method_label(method: &Method) -> &'static str {
    match *method {
        Method::GET => "GET",
        Method::HEAD => "HEAD",
        Method::POST => "POST",
        Method::PUT => "PUT",
        Method::PATCH => "PATCH",
        Method::DELETE => "DELETE",
        Method::OPTIONS => "OPTIONS",
        // OpenTelemetry's name for any other.
        _ => "_OTHER",
    }
}

/// Adds metrics, a span, a timeout and failure reporting.
///
/// Unlike tower-http's layers, this makes one span with the fields that OpenTelemetry names,
/// continues the trace into the events, and answers an overdue request with 503 and a problem
/// document.
pub async fn observe(
    State((health, timeouts, refusals)): State<(Health, HttpArgs, Refusals)>,
    mut request: Request,
    next: Next,
) -> Response {
    let method = method_label(request.method());
    let path = request.uri().path().to_owned();
    let route = request
        .extensions()
        .get::<MatchedPath>()
        .map_or("", MatchedPath::as_str)
        .to_owned();
    let mut context = event_context(&request);
    let id = context.correlation_id.clone();
    let span = request_span(method, &route, &id);
    join_trace(&span, &mut context);
    request.extensions_mut().insert(context);
    let mut timer = RequestTimer {
        health,
        method,
        route,
        status: CLIENT_CLOSED_REQUEST,
        started: Instant::now(),
    };
    let limit = if request.method().is_safe() {
        timeouts.http_response_timeout
    } else {
        timeouts.http_request_timeout
    };
    let handler = next.run(request).instrument(span.clone());
    let response = timeout(limit, handler).await.unwrap_or_else(|_elapsed| {
        timer
            .health
            .report_failure(REQUESTS, "a request got no response in time", None);
        let detail = format!("the request timed out; {OUTCOME_UNKNOWN}");
        Problem::refused(Refusal::TimedOut, &detail).into_response()
    });
    timer.status = response.status().as_u16();
    span.record("http.response.status_code", timer.status);
    if response.status().is_server_error() {
        mark_failed(&span, response.status().as_str());
    }
    let cause = response.extensions().get::<Cause>();
    let error = cause.map(|cause| &*cause.message);
    if response.status() == StatusCode::SERVICE_UNAVAILABLE {
        let refusal = cause.and_then(|cause| cause.refusal);
        let refusal = refusal.unwrap_or(Refusal::Route);
        // Behind the write barrier the service stays ready, because it still serves reads.
        if let (Refusal::Database(class), Some(error)) = (refusal, error)
            && class != DbErrorClass::WriteBarrier
        {
            timer.health.report_failure(REQUESTS, error, Some(class));
        }
        if let Some(unlogged) = refusals.count(refusal, Instant::now()) {
            tracing::warn!(
                parent: &span,
                correlation_id = id,
                method,
                path,
                ?refusal,
                cause = error,
                unlogged,
                "the service refused a request with 503; it counts the repeats for a minute"
            );
        }
    } else if let Some(cause) = error {
        tracing::error!(
            parent: &span,
            correlation_id = id,
            method,
            path,
            cause,
            "the request failed"
        );
    }
    response
}

/// nginx's status for a client disconnect.
const CLIENT_CLOSED_REQUEST: u16 = 499;

/// A client that gives up after this time may have waited for the database. The probe finds out.
const SLOW_ABORT: Duration = Duration::from_secs(1);

/// Records the duration of a request when it ends, even if its client gave up.
struct RequestTimer {
    health: Health,
    method: &'static str,
    route: String,
    status: u16,
    started: Instant,
}

impl Drop for RequestTimer {
    fn drop(&mut self) {
        if self.status == CLIENT_CLOSED_REQUEST && self.started.elapsed() > SLOW_ABORT {
            self.health
                .report_failure(REQUESTS, "a client gave up before it had a response", None);
        }
        let route = std::mem::take(&mut self.route);
        let status = self.status.to_string();
        let labels = [
            ("method", self.method.to_owned()),
            ("route", route),
            ("status", status),
        ];
        metrics::histogram!(HTTP_SECONDS, &labels).record(self.started.elapsed());
        response_counter(self.status).increment(1);
    }
}

fn response_counter(status: u16) -> metrics::Counter {
    let outcome = if status >= 500 {
        "server_error"
    } else {
        "other"
    };
    metrics::counter!(HTTP_RESPONSES, "outcome" => outcome)
}

fn event_context(request: &Request) -> EventContext {
    let correlation_id = single(request.headers(), &REQUEST_ID)
        .ok()
        .flatten()
        .unwrap_or_default();
    let traceparent = single(request.headers(), &TRACEPARENT)
        .ok()
        .flatten()
        .and_then(traces::valid_traceparent);
    EventContext::new(correlation_id).with_traceparent(traceparent)
}

/// The span in which a route runs, and from which its log lines get their ids. The level is `error`,
/// so that the span exists even under a subscriber of yours that logs only warnings.
fn request_span(method: &str, route: &str, correlation_id: &str) -> Span {
    let span = tracing::error_span!(
        target: TRACE,
        "request",
        correlation_id,
        trace_id = Empty,
        otel.name = Empty,
        otel.kind = Empty,
        http.request.method = Empty,
        http.route = Empty,
        http.response.status_code = Empty,
        otel.status_code = Empty,
        error.type = Empty,
    );
    if may_export_spans() {
        span.record("otel.name", format!("{method} {route}"))
            .record("otel.kind", "server")
            .record("http.request.method", method)
            .record("http.route", route);
    }
    span
}

/// Continues the request's trace, and makes `span` the parent of its events.
fn join_trace(span: &Span, context: &mut EventContext) {
    if let Some(traceparent) = &context.traceparent {
        traces::join(span, traceparent);
    }
    if let Some(traceparent) = traces::traceparent(span) {
        context.traceparent = Some(traceparent);
    }
    if let Some(trace_id) = context.trace_id() {
        span.record("trace_id", trace_id);
    }
}
