//! A scriptable mock of the payment gateway.

use std::collections::{HashMap, HashSet};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use axum::body::{Body, Bytes};
use axum::extract::{Request, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

/// How the gateway handles a request.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Charges or refunds, and responds normally.
    Done,
    /// As [`Reply::Done`], with unknown fields.
    DoneWithExtraFields,
    /// As [`Reply::Done`], after this time.
    DoneAfter(Duration),
    /// Succeeds, but never responds.
    DoneWithoutResponse,
    /// Succeeds, but disconnects mid-response.
    DoneWithTruncatedResponse,
    /// Succeeds, but responds with this body.
    DoneWithBody(String),
    /// Declines, for this reason.
    Declined(&'static str),
    /// Does nothing and responds with this status.
    Status(u16),
    /// Does nothing, and responds with 429 and a wait of this many seconds.
    RetryAfter(u32),
}

/// A recorded request.
#[derive(Debug, Clone, PartialEq)]
pub struct Call {
    /// The method and the path, such as `POST /charges`.
    pub resource: String,
    /// All headers.
    pub headers: HeaderMap,
    /// The body, byte for byte.
    pub body: Bytes,
    /// The idempotency key.
    pub key: String,
    /// How many times this key was sent, this time included.
    pub attempt: usize,
}

impl Call {
    /// The parsed body, or null.
    pub fn json(&self) -> Value {
        serde_json::from_slice(&self.body).unwrap_or_default()
    }

    /// The requested amount, or 0.
    pub fn amount(&self) -> i64 {
        self.json()["amount"].as_i64().unwrap_or_default()
    }

    /// Whether this is a refund.
    pub fn is_refund(&self) -> bool {
        self.resource.ends_with("/refunds")
    }
}

#[derive(Default)]
struct Ledger {
    calls: Vec<Call>,
    /// The first response for each key, in order.
    effects: Vec<(String, Value)>,
    attempts: HashMap<String, usize>,
    /// The keys that were rejected, and how.
    rejected: HashMap<String, StatusCode>,
    /// The orders whose money was taken.
    charged: HashSet<String>,
    /// The ids of the charges that were refunded.
    refunded: HashSet<String>,
}

type Script = dyn Fn(&Call) -> Reply + Send + Sync;

#[derive(Clone)]
struct AppState {
    ledger: Arc<Mutex<Ledger>>,
    script: Arc<Script>,
    is_held: watch::Receiver<bool>,
}

/// A local payment gateway that records calls and effects. Stops on drop.
pub struct MockGateway {
    url: String,
    ledger: Arc<Mutex<Ledger>>,
    is_held: watch::Sender<bool>,
    stop: CancellationToken,
}

impl MockGateway {
    /// Starts a gateway on a free port. `script` chooses each reply.
    pub async fn start(script: impl Fn(&Call) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_at(0, script).await
    }

    /// Starts one on this port.
    pub async fn start_at(port: u16, script: impl Fn(&Call) -> Reply + Send + Sync + 'static) -> Self {
        let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("the port is free");
        let url = format!("http://{}", listener.local_addr().expect("a listener has an address"));
        let ledger = Arc::default();
        let stop = CancellationToken::new();
        let (is_held, hold) = watch::channel(false);
        let state = AppState { ledger: Arc::clone(&ledger), script: Arc::new(script), is_held: hold };
        let router = Router::new().fallback(handle).with_state(state);
        let server = axum::serve(listener, router).with_graceful_shutdown(stop.clone().cancelled_owned());
        tokio::spawn(server.into_future());
        Self { url, ledger, is_held, stop }
    }

    /// The server's URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Blocks requests, unprocessed, until [`Self::release`].
    pub fn hold(&self) {
        self.is_held.send_replace(true);
    }

    /// Undoes [`Self::hold`].
    pub fn release(&self) {
        self.is_held.send_replace(false);
    }

    /// Every request, in the order they came.
    pub fn calls(&self) -> Vec<Call> {
        lock(&self.ledger).calls.clone()
    }

    /// Every request under this key.
    pub fn calls_of(&self, key: &str) -> Vec<Call> {
        self.calls().into_iter().filter(|call| call.key == key).collect()
    }

    /// Each processed idempotency key, with its response.
    pub fn effects(&self) -> Vec<(String, Value)> {
        lock(&self.ledger).effects.clone()
    }

    /// Whether this key was permanently rejected.
    pub fn has_rejected(&self, key: &str) -> bool {
        lock(&self.ledger).rejected.contains_key(key)
    }

    /// How many orders were charged more than once.
    pub fn charged_twice(&self) -> usize {
        let ledger = lock(&self.ledger);
        let charges = ledger.effects.iter().filter(|(_, response)| response["status"] == "captured").count();
        charges - ledger.charged.len()
    }
}

impl Drop for MockGateway {
    fn drop(&mut self) {
        self.stop.cancel();
    }
}

fn lock(ledger: &Mutex<Ledger>) -> MutexGuard<'_, Ledger> {
    ledger.lock().unwrap_or_else(PoisonError::into_inner)
}

async fn handle(State(state): State<AppState>, uri: Uri, request: Request) -> Response {
    if request.method() == Method::GET {
        return Json(state.list(&uri)).into_response();
    }
    let resource = format!("{} {}", request.method(), uri);
    let headers = request.headers().clone();
    let Ok(body) = axum::body::to_bytes(request.into_body(), usize::MAX).await else {
        return StatusCode::BAD_REQUEST.into_response();
    };
    let key = headers.get("idempotency-key").and_then(|key| key.to_str().ok()).unwrap_or_default().to_owned();
    let call = state.record(Call { resource, headers, body, key, attempt: 0 });
    // Fails only if the gateway was dropped.
    let _ = state.is_held.clone().wait_for(|is_held| !is_held).await;
    if let Some(status) = lock(&state.ledger).rejected.get(&call.key) {
        return status.into_response();
    }
    if state.is_second_refund(&call) {
        let status = StatusCode::UNPROCESSABLE_ENTITY;
        lock(&state.ledger).rejected.insert(call.key, status);
        return status.into_response();
    }
    match (state.script)(&call) {
        Reply::Status(status) => {
            let status = StatusCode::from_u16(status).expect("it is a status");
            // These rejections are permanent for the key.
            if [400, 402, 422].contains(&status.as_u16()) {
                lock(&state.ledger).rejected.insert(call.key, status);
            }
            status.into_response()
        }
        Reply::RetryAfter(seconds) => {
            (StatusCode::TOO_MANY_REQUESTS, [("retry-after", seconds.to_string())]).into_response()
        }
        Reply::Declined(reason) => Json(
            state.apply_once(&call, json!({"id": format!("no-{}", call.key), "status": "declined", "reason": reason})),
        )
        .into_response(),
        Reply::Done => Json(state.succeed(&call)).into_response(),
        Reply::DoneWithExtraFields => {
            let mut response = state.succeed(&call);
            response["fee"] = json!({"amount": 1.5e300, "of": [null]});
            Json(response).into_response()
        }
        Reply::DoneAfter(time) => {
            let response = state.succeed(&call);
            tokio::time::sleep(time).await;
            Json(response).into_response()
        }
        Reply::DoneWithoutResponse => {
            state.succeed(&call);
            std::future::pending().await
        }
        Reply::DoneWithTruncatedResponse => {
            let whole = state.succeed(&call).to_string();
            let half = Bytes::from(whole).slice(..10);
            let broken = futures::stream::iter([Ok(half), Err(std::io::Error::other("broken on purpose"))]);
            Body::from_stream(broken).into_response()
        }
        Reply::DoneWithBody(text) => {
            state.succeed(&call);
            text.into_response()
        }
    }
}

const PAGE_SIZE: usize = 10;

impl AppState {
    /// The captured charges after the one that the query names, as the contract says.
    fn list(&self, uri: &Uri) -> Value {
        let ledger = lock(&self.ledger);
        let captured = ledger.effects.iter().filter(|(_, response)| response["status"] == "captured");
        let charges = captured.map(|(key, response)| {
            let mut charge = ledger.calls.iter().find(|call| call.key == *key).map(Call::json).unwrap_or_default();
            charge["id"] = response["id"].clone();
            let is_refunded = ledger.refunded.contains(&response["id"].to_string());
            charge["status"] = json!(if is_refunded { "refunded" } else { "captured" });
            charge
        });
        let after = uri.query().and_then(|query| query.strip_prefix("after="));
        let mut rest = charges.skip_while(|charge| after.is_some_and(|after| charge["id"] != after)).peekable();
        if after.is_some() {
            rest.next();
        }
        let page: Vec<Value> = rest.by_ref().take(PAGE_SIZE).collect();
        let next = rest.peek().and(page.last()).map(|last| last["id"].clone());
        json!({"charges": page, "next": next})
    }

    fn record(&self, mut call: Call) -> Call {
        let mut ledger = lock(&self.ledger);
        let attempt = ledger.attempts.entry(call.key.clone()).or_default();
        *attempt += 1;
        call.attempt = *attempt;
        ledger.calls.push(call.clone());
        call
    }

    /// Whether the charge was already refunded under another key.
    fn is_second_refund(&self, call: &Call) -> bool {
        let ledger = lock(&self.ledger);
        call.is_refund()
            && ledger.refunded.contains(&call.json()["charge_id"].to_string())
            && !ledger.effects.iter().any(|(key, _)| *key == call.key)
    }

    fn succeed(&self, call: &Call) -> Value {
        let (prefix, status) = if call.is_refund() { ("re", "refunded") } else { ("ch", "captured") };
        self.apply_once(call, json!({"id": format!("{prefix}-{}", call.key), "status": status}))
    }

    /// Applies `effect` once per key. A retry returns its current status.
    fn apply_once(&self, call: &Call, effect: Value) -> Value {
        let mut ledger = lock(&self.ledger);
        if let Some((_, before)) = ledger.effects.iter().find(|(key, _)| *key == call.key) {
            let mut response = before.clone();
            if ledger.refunded.contains(&response["id"].to_string()) {
                response["status"] = json!("refunded");
            }
            return response;
        }
        if effect["status"] == "captured" {
            ledger.charged.insert(call.json()["order_id"].to_string());
        }
        if effect["status"] == "refunded" {
            ledger.refunded.insert(call.json()["charge_id"].to_string());
        }
        ledger.effects.push((call.key.clone(), effect.clone()));
        effect
    }
}
