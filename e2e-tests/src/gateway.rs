//! A fake payment gateway that behaves as real providers document, and fails as a script says.
//!
//! - It replays the first response to an idempotency key, even an error, and even if the charge has
//!   changed since.
//! - It forgets a key after a while. The same request then charges again.
//! - It rejects a request with 422 while another one with the same key is in flight.
//! - Charges and refunds can be pending, and a charge can change without a request.
//! - The path `/other` stands for another account, in which a look-up finds nothing.

use std::collections::{HashMap, VecDeque};
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::{Duration, Instant};

use axum::body::{Body, Bytes};
use axum::extract::{Query, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::response::{IntoResponse, Response};
use axum::{Json, Router};
use serde::Deserialize;
use serde_json::{Value, json};
use test_support::FakeServer;
use tokio::sync::watch;
use uuid::Uuid;

use crate::ledger::{Ledger, LedgerCharge, Outcome};

/// How the gateway handles a request with a new key.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum Reply {
    /// Charges or refunds, and responds normally.
    Done,
    /// As [`Reply::Done`], with unknown fields.
    DoneWithExtraFields,
    /// Succeeds at once, and responds after this time.
    DoneAfter(Duration),
    /// Is in flight for this time, even if the client hangs up. Only then does it succeed, and show
    /// in a look-up.
    InFlightFor(Duration),
    /// Succeeds, but never responds.
    DoneWithoutResponse,
    /// Succeeds, but disconnects mid-response.
    DoneWithTruncatedResponse,
    /// Succeeds, but responds with this body.
    DoneWithBody(String),
    /// Succeeds, but responds with this status, and replays it.
    DoneWithStatus(u16),
    /// Is pending for this time, and then succeeds.
    Pending(Duration),
    /// Is pending for this time, and then fails.
    PendingThenDeclined(Duration),
    /// Declines a charge or fails a refund, for this reason.
    Declined(&'static str),
    /// Does nothing, responds with 400 and this reason, and replays that.
    Rejected(&'static str),
    /// Does nothing, and responds with this status. A 400, 402 or 422 has a reason, and is replayed.
    Status(u16),
    /// Does nothing, because a proxy in front of the gateway responds with this status and body.
    FromProxy(u16, &'static str),
    /// Does nothing, and responds with 429 and a wait of this many seconds.
    RetryAfter(u32),
}

/// A recorded charge or refund request.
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
    /// How many times this payment's charge, or its refund, was requested, this time included.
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

/// A local payment gateway that records calls and effects. Stops on drop.
pub struct MockGateway {
    url: String,
    server: Arc<Server>,
    _listener: FakeServer,
}

impl MockGateway {
    /// Starts a gateway on a free port. `script` chooses each reply.
    pub async fn start(script: impl Fn(&Call) -> Reply + Send + Sync + 'static) -> Self {
        Self::start_at(0, script).await
    }

    /// Starts one on this port.
    pub async fn start_at(
        port: u16,
        script: impl Fn(&Call) -> Reply + Send + Sync + 'static,
    ) -> Self {
        let books = Books {
            key_lifetime: Duration::from_hours(24),
            ..Books::default()
        };
        let server = Arc::new(Server {
            books: books.into(),
            script: Box::new(script),
            is_held: Default::default(),
        });
        let router = Router::new()
            .fallback(handle)
            .with_state(Arc::clone(&server));
        let listener = FakeServer::start_at(port, |listener| axum::serve(listener, router))
            .expect("the port is free");
        Self {
            url: listener.url(),
            server,
            _listener: listener,
        }
    }

    /// Forgets each idempotency key this long after its response. The default is 24 hours, as at
    /// Stripe.
    #[must_use]
    pub fn with_key_lifetime(self, lifetime: Duration) -> Self {
        self.server.books().key_lifetime = lifetime;
        self
    }

    /// Answers each request that has another API key with 401.
    #[must_use]
    pub fn with_api_key(self, key: &'static str) -> Self {
        self.server.books().api_key = Some(key);
        self
    }

    /// Adds the optional field `refund_pending` to each look-up.
    #[must_use]
    pub fn showing_pending_refunds(self) -> Self {
        self.server.books().ledger.shows_pending_refunds = true;
        self
    }

    /// The server's URL.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Blocks requests, unprocessed, until [`Self::release`].
    pub fn hold(&self) {
        self.server.is_held.send_replace(true);
    }

    /// Undoes [`Self::hold`].
    pub fn release(&self) {
        self.server.is_held.send_replace(false);
    }

    /// Answers each `GET` with 403, as for an API key that may not read, until
    /// [`Self::allow_look_ups`].
    pub fn forbid_look_ups(&self) {
        self.server.books().forbids_look_ups = true;
    }

    /// Undoes [`Self::forbid_look_ups`].
    pub fn allow_look_ups(&self) {
        self.server.books().forbids_look_ups = false;
    }

    /// Answers the next look-ups with these statuses, one for each.
    pub fn fail_look_ups(&self, statuses: impl IntoIterator<Item = StatusCode>) {
        self.server.books().look_up_errors.extend(statuses);
    }

    /// Answers each look-up of this one payment with 410.
    pub fn erase(&self, payment_id: Uuid) {
        self.server.books().erased_payment = Some(payment_id);
    }

    /// Changes the charges of an order without a request, as a bank or a person in the provider's
    /// dashboard does. The status `disputed` stands for a captured charge with an open dispute.
    pub fn set_status(&self, order_id: Uuid, status: &'static str) {
        self.server.books().ledger.set_status(order_id, status);
    }

    /// Every charge and refund request, in the order they came.
    pub fn calls(&self) -> Vec<Call> {
        self.server.books().calls.clone()
    }

    /// Every request under this key.
    pub fn calls_of(&self, key: &str) -> Vec<Call> {
        self.calls()
            .into_iter()
            .filter(|call| call.key == key)
            .collect()
    }

    /// The payment id of each look-up.
    pub fn look_ups(&self) -> Vec<Uuid> {
        self.server.books().look_ups.clone()
    }

    /// The number of requests that repeat an earlier one, or look one up.
    pub fn repeats(&self) -> usize {
        let books = self.server.books();
        books.calls.iter().filter(|call| call.attempt > 1).count() + books.look_ups.len()
    }

    /// The idempotency key and the response of each request that had an effect.
    pub fn effects(&self) -> Vec<(String, Value)> {
        self.server.books().effects.clone()
    }

    /// Every charge in its current state, oldest first.
    pub fn charges(&self) -> Vec<LedgerCharge> {
        self.server.books().ledger.charges().to_vec()
    }

    /// The status of each charge of an order, oldest first.
    pub fn statuses_of(&self, order_id: Uuid) -> Vec<&'static str> {
        self.charges()
            .iter()
            .filter(|charge| charge.order_id == order_id)
            .map(|charge| charge.status)
            .collect()
    }

    /// How many orders were charged more than once.
    pub fn charged_twice(&self) -> usize {
        let mut counts: HashMap<Uuid, usize> = HashMap::new();
        for charge in self.charges().iter().filter(|charge| charge.took_money()) {
            *counts.entry(charge.order_id).or_default() += 1;
        }
        counts.values().filter(|count| **count > 1).count()
    }
}

struct Server {
    books: Mutex<Books>,
    script: Box<dyn Fn(&Call) -> Reply + Send + Sync>,
    is_held: watch::Sender<bool>,
}

#[derive(Default)]
struct Books {
    ledger: Ledger,
    keys: HashMap<String, Key>,
    key_lifetime: Duration,
    calls: Vec<Call>,
    attempts: HashMap<(String, bool), usize>,
    look_ups: Vec<Uuid>,
    forbids_look_ups: bool,
    look_up_errors: VecDeque<StatusCode>,
    erased_payment: Option<Uuid>,
    api_key: Option<&'static str>,
    effects: Vec<(String, Value)>,
}

enum Key {
    InFlight,
    Used { response: Stored, at: Instant },
}

type Stored = (StatusCode, Json<Value>);

#[derive(Deserialize)]
struct Parameters {
    payment_id: Option<Uuid>,
    after: Option<String>,
}

async fn handle(
    State(server): State<Arc<Server>>,
    method: Method,
    uri: Uri,
    Query(parameters): Query<Parameters>,
    headers: HeaderMap,
    body: Bytes,
) -> Response {
    let bearer = server.books().api_key.map(|key| format!("Bearer {key}"));
    if bearer.is_some_and(|bearer| headers["authorization"] != bearer) {
        return StatusCode::UNAUTHORIZED.into_response();
    }
    if method == Method::GET {
        if server.books().forbids_look_ups {
            return StatusCode::FORBIDDEN.into_response();
        }
        if let Some(status) = server.books().look_up_errors.pop_front() {
            return status.into_response();
        }
        if parameters
            .payment_id
            .is_some_and(|id| server.books().erased_payment == Some(id))
        {
            return StatusCode::GONE.into_response();
        }
        if uri.path().starts_with("/other/") {
            return Json(json!({"charges": []})).into_response();
        }
        return Json(server.read(parameters).await).into_response();
    }
    let key = headers
        .get("idempotency-key")
        .and_then(|key| key.to_str().ok())
        .unwrap_or_default()
        .to_owned();
    let call = server.books().record(Call {
        resource: format!("{method} {uri}"),
        headers,
        body,
        key,
        attempt: 0,
    });
    server.wait_while_held().await;
    if let Some(replay) = server.books().begin(&call.key) {
        return replay.into_response();
    }
    let reply = (server.script)(&call);
    server.reply(call, reply).await
}

impl Server {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    async fn wait_while_held(&self) {
        let _ = self.is_held.subscribe().wait_for(|is_held| !is_held).await;
    }

    async fn read(&self, parameters: Parameters) -> Value {
        let Some(payment_id) = parameters.payment_id else {
            return self.books().ledger.list(parameters.after.as_deref());
        };
        self.wait_while_held().await;
        let mut books = self.books();
        books.look_ups.push(payment_id);
        books.ledger.look_up(payment_id)
    }

    async fn reply(self: Arc<Self>, call: Call, reply: Reply) -> Response {
        let apply = |outcome| self.books().apply(&call, outcome);
        let status = |code| StatusCode::from_u16(code).expect("it is a status");
        match reply {
            Reply::Done => apply(Outcome::Success).into_response(),
            Reply::Declined(reason) => apply(Outcome::Declined(reason)).into_response(),
            Reply::Pending(time) => apply(Outcome::Pending(time)).into_response(),
            Reply::PendingThenDeclined(time) => {
                apply(Outcome::PendingThenDeclined(time)).into_response()
            }
            Reply::Rejected(reason) => self
                .books()
                .store(
                    &call.key,
                    StatusCode::BAD_REQUEST,
                    json!({"reason": reason}),
                )
                .into_response(),
            Reply::Status(code @ (400 | 402 | 422)) => self
                .books()
                .store(
                    &call.key,
                    status(code),
                    json!({"reason": format!("status_{code}")}),
                )
                .into_response(),
            Reply::Status(code) => {
                self.books().keys.remove(&call.key);
                status(code).into_response()
            }
            Reply::FromProxy(code, body) => {
                self.books().keys.remove(&call.key);
                (status(code), body).into_response()
            }
            Reply::RetryAfter(seconds) => {
                self.books().keys.remove(&call.key);
                (
                    StatusCode::TOO_MANY_REQUESTS,
                    [("retry-after", seconds.to_string())],
                )
                    .into_response()
            }
            Reply::DoneWithExtraFields => {
                let mut response = apply(Outcome::Success);
                response.1["fee"] = json!({"amount": 1.5e300, "of": [null]});
                response.into_response()
            }
            Reply::DoneAfter(time) => {
                let response = apply(Outcome::Success);
                tokio::time::sleep(time).await;
                response.into_response()
            }
            Reply::InFlightFor(time) => {
                let work = tokio::spawn(async move {
                    tokio::time::sleep(time).await;
                    self.books().apply(&call, Outcome::Success)
                });
                work.await
                    .expect("the ledger does not panic")
                    .into_response()
            }
            Reply::DoneWithoutResponse => {
                let _ = apply(Outcome::Success);
                std::future::pending().await
            }
            Reply::DoneWithTruncatedResponse => {
                let start = Bytes::from(apply(Outcome::Success).1.to_string()).slice(..10);
                let broken = futures::stream::iter([
                    Ok(start),
                    Err(std::io::Error::other("broken on purpose")),
                ]);
                Body::from_stream(broken).into_response()
            }
            Reply::DoneWithBody(text) => {
                let _ = apply(Outcome::Success);
                text.into_response()
            }
            Reply::DoneWithStatus(code) => {
                let _ = apply(Outcome::Success);
                self.books()
                    .store(&call.key, status(code), json!({}))
                    .into_response()
            }
        }
    }
}

impl Books {
    fn record(&mut self, mut call: Call) -> Call {
        let attempt = self
            .attempts
            .entry((call.json()["payment_id"].to_string(), call.is_refund()))
            .or_default();
        *attempt += 1;
        call.attempt = *attempt;
        self.calls.push(call.clone());
        call
    }

    /// Marks a new key as in flight. For a known one, returns the response.
    fn begin(&mut self, key: &str) -> Option<Stored> {
        match self.keys.get(key) {
            Some(Key::InFlight) => Some((
                StatusCode::UNPROCESSABLE_ENTITY,
                Json(json!({"reason": "in_flight"})),
            )),
            Some(Key::Used { response, at }) if at.elapsed() < self.key_lifetime => {
                Some(response.clone())
            }
            _ => {
                self.keys.insert(key.to_owned(), Key::InFlight);
                None
            }
        }
    }

    fn apply(&mut self, call: &Call, outcome: Outcome) -> Stored {
        let response = if call.is_refund() {
            self.ledger.refund(&call.key, &call.json(), outcome)
        } else {
            Ok(self.ledger.charge(&call.key, &call.json(), outcome))
        };
        match response {
            Ok(body) => {
                self.effects.push((call.key.clone(), body.clone()));
                self.store(&call.key, StatusCode::OK, body)
            }
            Err(reason) => self.store(
                &call.key,
                StatusCode::UNPROCESSABLE_ENTITY,
                json!({"reason": reason}),
            ),
        }
    }

    fn store(&mut self, key: &str, status: StatusCode, body: Value) -> Stored {
        let response = (status, Json(body));
        self.keys.insert(
            key.to_owned(),
            Key::Used {
                response: response.clone(),
                at: Instant::now(),
            },
        );
        response
    }
}
