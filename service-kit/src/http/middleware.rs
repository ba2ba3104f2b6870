//! The order of the layers around every route, and the layers that are too small for a file.

use std::any::Any;
use std::sync::Arc;

use axum::Router;
use axum::body::{Body, HttpBody};
use axum::extract::rejection::RawPathParamsRejection;
use axum::extract::{Extension, MatchedPath, RawPathParams, Request, State};
use axum::http::{HeaderValue, StatusCode, header};
use axum::middleware::{
    Next, from_fn, from_fn_with_state, map_request, map_request_with_state, map_response,
};
use axum::response::{IntoResponse, Response};
use futures::FutureExt;
use outbox_core::db::{ConnectionFailure, on_live_connection};
use outbox_core::telemetry::Health;
use sqlx::PgPool;
use tower_http::catch_panic::CatchPanicLayer;
use tower_http::request_id::{
    MakeRequestId, PropagateRequestIdLayer, RequestId, SetRequestIdLayer,
};
use uuid::Uuid;

use crate::config::HttpArgs;
use crate::health::{CONNECTIONS, START, STOP};
use crate::http::auth::{Issuer, PublicRoute, authenticate};
use crate::http::headers::{is_visible_ascii, single};
use crate::http::observe::{REQUEST_ID, observe, start_counters};
use crate::http::problem::{Cause, Problem};
use crate::http::read_limit::{ReadLimits, limit_reads};
use crate::http::refusals::{Refusal, Refusals};
use crate::http::routes::Routes;

pub const NO_STORE: HeaderValue = HeaderValue::from_static("no-store");

/// Adds the shared middleware. Handlers get an `EventContext` extension.
pub fn with_middleware(
    routes: Routes,
    health: Health,
    timeouts: &HttpArgs,
    db: PgPool,
    read_connections: u32,
    issuer: Option<Arc<Issuer>>,
) -> Router {
    start_counters();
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
