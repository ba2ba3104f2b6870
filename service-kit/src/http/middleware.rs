//! The layers around every route: caching, request id, trace, metrics, log, timeout, panics.

use std::any::Any;
use std::sync::Arc;
use std::time::{Duration, Instant};

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{Extension, MatchedPath, RawPathParams, Request, State};
use axum::http::{HeaderName, HeaderValue, Method, StatusCode, header};
use axum::middleware::{
    Next, from_fn, from_fn_with_state, map_request, map_request_with_state, map_response,
};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use outbox_core::EventContext;
use outbox_core::db::{ConnectionFailure, DbErrorClass, on_live_connection};
use outbox_core::telemetry::{Health, TRACE, mark_failed, may_export_spans};
use sqlx::PgPool;
use tokio::time::timeout;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::request_id::{
    MakeRequestId, PropagateRequestIdLayer, RequestId, SetRequestIdLayer,
};
use tracing::field::Empty;
use tracing::{Instrument, Span};
use uuid::Uuid;

use crate::config::HttpArgs;
use crate::health::{CONNECTIONS, REQUESTS, START, STOP};
use crate::http::auth::{Issuer, PublicRoute, authenticate};
use crate::http::headers::{is_visible_ascii, single};
use crate::http::problem::{Cause, OUTCOME_UNKNOWN, Problem};
use crate::http::read_limit::{ReadLimits, limit_reads};
use crate::http::refusals::{Refusal, Refusals};
use crate::http::routes::Routes;
use crate::telemetry::metrics::{HTTP_RESPONSES, HTTP_SECONDS};
use crate::telemetry::traces;

const REQUEST_ID: HeaderName = HeaderName::from_static("x-request-id");
const TRACEPARENT: HeaderName = HeaderName::from_static("traceparent");
pub const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Adds the shared middleware. Handlers get an [`EventContext`] extension.
pub fn with_middleware(
    routes: Routes,
    health: Health,
    timeouts: &HttpArgs,
    db: PgPool,
    read_connections: u32,
    issuer: Option<Arc<Issuer>>,
) -> Router {
    // Prometheus sees only increases. If the series of server errors began with the first 30 of them,
    // no alert would notice those 30.
    for status in [200, 500] {
        response_counter(status).increment(0);
    }
    // The first one is the outermost.
    let layers = (
        from_fn(forbid_caching),
        map_request(drop_invalid_request_id),
        SetRequestIdLayer::new(REQUEST_ID, NewRequestId),
        PropagateRequestIdLayer::new(REQUEST_ID),
        from_fn_with_state(
            (health.clone(), timeouts.clone(), Refusals::default()),
            observe,
        ),
        CatchPanicLayer::custom(panic_response),
        from_fn_with_state(health, admission_control),
        map_request_with_state(issuer, authenticate),
        map_request(refuse_impossible_keys),
        from_fn_with_state(ReadLimits::new(read_connections), limit_reads),
        from_fn_with_state(db, retry_reads),
        map_response(explain_missing_route),
    );
    let public = routes
        .public
        .layer(layers.clone())
        .layer(Extension(PublicRoute));
    // Each method of a path keeps its own layers, so `GET /items` can be public and `POST /items` not.
    // Of two default fallbacks, `merge` keeps the second, so an unknown path needs a token too.
    public.merge(routes.protected.layer(layers))
}

/// Adds `Cache-Control: no-store`, unless the route has chosen otherwise or the response is the same
/// for everybody. A cache with a default lifetime would otherwise give Alice's `GET /orders` to the
/// next unauthenticated client, and would show an order as pending long after it is paid.
async fn forbid_caching(request: Request, next: Next) -> Response {
    // A public route may tell a caller with a token more than it tells an unauthenticated client.
    let is_for_everybody = request.extensions().get::<PublicRoute>().is_some()
        && !request.headers().contains_key(header::AUTHORIZATION);
    let mut response = next.run(request).await;
    // The headers of a 304 replace those of the stored response, which the route has let a cache keep.
    let may_be_stored = response.status() == StatusCode::NOT_MODIFIED
        || (is_for_everybody && response.status().is_success());
    if !may_be_stored {
        let headers = response.headers_mut();
        headers.entry(header::CACHE_CONTROL).or_insert(NO_STORE);
    }
    response
}

/// Gives a problem document to the empty 404 and 405 with which axum responds if no route fits.
///
/// Fallbacks of our own would be simpler, but they would replace your router's fallbacks, together
/// with the layers around those. A `CorsLayer`, for example, would never see a preflight request.
async fn explain_missing_route(route: Option<MatchedPath>, response: Response) -> Response {
    if response.body().size_hint().exact() != Some(0) {
        return response;
    }
    let detail = match response.status() {
        StatusCode::NOT_FOUND if route.is_none() => "there is no such resource",
        StatusCode::METHOD_NOT_ALLOWED => "the resource does not support this method",
        _ => return response,
    };
    let (mut head, _empty) = response.into_parts();
    head.headers.remove(header::CONTENT_LENGTH);
    head.headers.remove(header::CONTENT_TYPE);
    let problem = Problem::new(head.status, detail);
    (head, problem).into_response()
}

/// tower-http would let any value into logs and events.
async fn drop_invalid_request_id(mut request: Request) -> Request {
    if !matches!(single(request.headers(), &REQUEST_ID), Ok(Some(id)) if is_visible_ascii(id, 128))
    {
        request.headers_mut().remove(REQUEST_ID);
    }
    request
}

/// Responds with 404 if a parameter in the path cannot be the key of an aggregate. Otherwise every
/// route with a text key would need this check, because PostgreSQL refuses a NUL, the outbox refuses
/// a newline or a long key, and the client would get 500.
async fn refuse_impossible_keys(
    parameters: Result<RawPathParams, RawPathParamsRejection>,
    request: Request,
) -> Result<Request, Problem> {
    let is_impossible = |key: &str| key.len() > 255 || key.contains(|c: char| c.is_ascii_control());
    if parameters.is_ok_and(|parameters| parameters.iter().any(|(_, key)| is_impossible(key))) {
        return Err(Problem::not_found(
            "there is no such resource: a key has at most 255 bytes, and no control character",
        ));
    }
    Ok(request)
}

#[derive(Debug, Clone)]
struct NewRequestId;

impl MakeRequestId for NewRequestId {
    fn make_request_id<B>(&mut self, _request: &axum::http::Request<B>) -> Option<RequestId> {
        HeaderValue::from_str(&Uuid::now_v7().to_string())
            .ok()
            .map(RequestId::new)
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
async fn observe(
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

#[derive(Debug, thiserror::Error)]
#[error("the handler panicked: {0}")]
struct Panicked(String);

/// hyper would close the connection without a response.
fn panic_response(panic: Box<dyn Any + Send>) -> Response {
    let text = panic.downcast_ref::<&str>().map(|text| (*text).to_owned());
    let text = text
        .or_else(|| panic.downcast_ref::<String>().cloned())
        .unwrap_or_default();
    Problem::internal(&Panicked(text)).into_response()
}

/// Responds with 503 until the process has started, and to writes while the probe gets no
/// connection: each queued write would give up before its connection is open. During a shutdown it
/// closes each connection, so that the next request goes to another instance.
async fn admission_control(State(health): State<Health>, request: Request, next: Next) -> Response {
    if health.is_failing(START) {
        let detail = "the service is still starting; retry later";
        return Problem::refused(Refusal::Starting, detail).into_response();
    }
    if health.is_failing(CONNECTIONS) && !request.method().is_safe() {
        let detail = "the service cannot use its database now; retry later";
        return Problem::refused(Refusal::ProbeFailed, detail).into_response();
    }
    let mut response = next.run(request).await;
    if health.is_failing(STOP) {
        response
            .headers_mut()
            .insert(header::CONNECTION, HeaderValue::from_static("close"));
    }
    response
}

/// A read has no effect, so a read that has met a closed connection runs again as a whole. For a
/// write, `Outbox::begin` repeats only the `BEGIN`.
async fn retry_reads(State(db): State<PgPool>, request: Request, next: Next) -> Response {
    if !request.method().is_safe() {
        return next.run(request).await;
    }
    let (head, _body) = request.into_parts();
    let read = || {
        let request = Request::from_parts(head.clone(), Body::empty());
        next.clone().run(request).map(|response| {
            if response.status().is_server_error() {
                Err(FailedRead(Box::new(response)))
            } else {
                Ok(response)
            }
        })
    };
    on_live_connection(&db, read)
        .await
        .unwrap_or_else(|FailedRead(response)| *response)
}

struct FailedRead(Box<Response>);

impl ConnectionFailure for FailedRead {
    fn is_closed_connection(&self) -> bool {
        let cause = self.0.extensions().get::<Cause>();
        cause.is_some_and(|cause| cause.is_closed_connection)
    }
}
