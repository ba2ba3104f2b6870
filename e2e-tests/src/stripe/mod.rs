//! A fake Stripe that behaves as Stripe documents, and fails as a script says. It has what localstripe
//! lacks:
//!
//! - It replays the first response to an idempotency key, even a 400 or a 500.
//! - Its search is an hour behind, and its list has the newest intents first.
//! - A customer can pay an intent after a failed attempt, and a bank can send a refund back.
//! - A customer can win a dispute over a charge.

mod account;
mod localstripe;
mod nemesis;

use std::collections::HashMap;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use anyhow::Context;
use aws_lc_rs::hmac;
use axum::extract::{Form, State};
use axum::http::{HeaderMap, Method, StatusCode, Uri};
use axum::{Json, Router};
use serde_json::{Value, json};
use test_support::{FakeServer, Service, http_client};
use tokio::sync::watch;
use uuid::Uuid;

pub use self::account::StripeIntent;
use self::account::{card_error, unix_time};
pub use self::localstripe::LocalStripe;
pub(crate) use self::nemesis::start_for_nemesis;
use crate::ledger::LedgerCharge;

/// The secret with which [`send_webhook`] signs, unless a test wants a wrong one.
pub const WEBHOOK_SECRET: &str = "whsec_test";

const SEARCH_LAG_SECONDS: u64 = 3_600;

/// The requests that the fake knows.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
#[expect(missing_docs, reason = "the names are those of Stripe's API")]
pub enum Step {
    Create,
    Confirm,
    Cancel,
    Retrieve,
    Refund,
    List,
    Search,
    ListDisputes,
}

/// A request that the fake has received.
#[derive(Debug, Clone, Copy)]
pub struct StripeCall {
    /// What the request asks for.
    pub step: Step,
    /// The amount of the intent; 0 for a list or a search.
    pub amount: i64,
    /// How many times this step was requested for this payment, this time included.
    pub attempt: usize,
    /// Whether the request has the header `traceparent`.
    pub has_traceparent: bool,
}

/// What a customer or a bank does to an intent, and how long after a request.
pub type TimedChange = (Duration, fn(&mut StripeIntent));

/// How the fake handles a request that is not a replay.
#[derive(Debug, Clone, Copy)]
pub enum StripeReply {
    /// Does what the request asks for.
    Done,
    /// As [`Self::Done`], and responds after this time.
    DoneAfter(Duration),
    /// As [`Self::Done`], but responds with this status.
    DoneWithStatus(u16),
    /// As [`Self::Done`]. After this time, a customer or a bank does something to the intent.
    DoneThen(Duration, fn(&mut StripeIntent)),
    /// Does nothing, and responds with this status and error code.
    Error(u16, &'static str),
    /// A confirmation fails with this decline code.
    Declined(&'static str),
    /// A confirmation needs 3-D Secure. At each of these times, the customer does something.
    RequiresAction(&'static [TimedChange]),
}

/// A local Stripe account. It stops on drop.
pub struct FakeStripe {
    url: String,
    server: Arc<Server>,
    _listener: FakeServer,
}

impl FakeStripe {
    /// Starts an account on a free port. `script` chooses each reply.
    pub async fn start(
        script: impl Fn(&StripeCall) -> StripeReply + Send + Sync + 'static,
    ) -> Self {
        let server = Arc::new(Server {
            books: Mutex::default(),
            script: Box::new(script),
            is_held: Default::default(),
        });
        let router = Router::new()
            .fallback(handle)
            .with_state(Arc::clone(&server));
        let listener =
            FakeServer::start(|listener| axum::serve(listener, router)).expect("a port is free");
        Self {
            url: format!("stripe+{}", listener.url()),
            server,
            _listener: listener,
        }
    }

    /// The settings with which payment-service uses this account.
    pub fn settings(&self) -> [(&'static str, &str); 3] {
        [
            ("PAYMENT_GATEWAY_URL", &self.url),
            ("GATEWAY_API_KEY", "sk_test_fake"),
            ("GATEWAY_WEBHOOK_SECRET", WEBHOOK_SECRET),
        ]
    }

    /// Forgets every idempotency key, as Stripe does after a day.
    pub fn forget_keys(&self) {
        self.server.books().responses.clear();
    }

    /// Adds the intents of another application: one for each of these ages, in seconds.
    pub fn add_foreign_intents(&self, ages: impl IntoIterator<Item = u64>) {
        let mut books = self.server.books();
        for age in ages {
            let mut intent = StripeIntent::new(&HashMap::new());
            intent.status = "succeeded";
            intent.created -= age;
            books.intents.push(intent);
        }
        books.intents.sort_by_key(|intent| intent.created);
    }

    /// Makes every intent look this much older.
    pub fn age_intents(&self, by: Duration) {
        for intent in &mut self.server.books().intents {
            intent.created -= by.as_secs();
        }
    }

    /// Changes the confirmed intents of an order without a request, as a customer or a bank does.
    pub fn change(&self, order_id: Uuid, change: fn(&mut StripeIntent)) {
        let mut books = self.server.books();
        let intents = books.intents.iter_mut();
        intents
            .filter(|intent| intent.order_id == Some(order_id))
            .for_each(change);
    }

    /// Sends payment-service a webhook about the confirmed intent of an order, or about that intent's
    /// charge or last refund. Returns the status.
    pub async fn notify(
        &self,
        service: &Service,
        event_type: &str,
        order_id: Uuid,
    ) -> anyhow::Result<u16> {
        let mut intents = self.intents().into_iter();
        let intent = intents
            .find(|intent| intent.order_id == Some(order_id) && intent.to_ledger().is_some())
            .context("the order has no confirmed intent")?;
        let object = intent.webhook_object(event_type);
        Ok(send_event(service, event_type, &object, WEBHOOK_SECRET, 0).await?)
    }

    /// Sends payment-service a thin event, which has only the id of its object. Returns the status.
    pub async fn notify_thinly(&self, service: &Service) -> reqwest::Result<u16> {
        let body = json!({
            "id": "evt_1", "object": "v2.core.event", "type": "v1.charge.refunded",
            "related_object": {"id": "ch_1", "type": "charge", "url": "/v1/charges/ch_1"},
        });
        send_signed(service, &body, WEBHOOK_SECRET, 0).await
    }

    /// Every intent, oldest first.
    pub fn intents(&self) -> Vec<StripeIntent> {
        self.server.books().intents.clone()
    }

    /// Every request, in the order of arrival.
    pub fn calls(&self) -> Vec<StripeCall> {
        self.server.books().calls.clone()
    }

    /// Our confirmed intents, in the terms of the checker.
    pub fn charges(&self) -> Vec<LedgerCharge> {
        self.intents()
            .iter()
            .filter_map(StripeIntent::to_ledger)
            .collect()
    }
}

/// Sends payment-service an event whose object names a payment, signed `age` seconds ago. Returns the
/// status. Not every refund names its payment, so send a refund's events with [`FakeStripe::notify`].
pub async fn send_webhook(
    service: &Service,
    event_type: &str,
    payment_id: Uuid,
    secret: &str,
    age: u64,
) -> reqwest::Result<u16> {
    let object = json!({"metadata": {"payment_id": payment_id}});
    send_event(service, event_type, &object, secret, age).await
}

async fn send_event(
    service: &Service,
    event_type: &str,
    object: &Value,
    secret: &str,
    age: u64,
) -> reqwest::Result<u16> {
    let body = json!({"object": "event", "type": event_type, "data": {"object": object}});
    send_signed(service, &body, secret, age).await
}

async fn send_signed(
    service: &Service,
    body: &Value,
    secret: &str,
    age: u64,
) -> reqwest::Result<u16> {
    let time = unix_time() - age;
    let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
    let tag = hmac::sign(&key, format!("{time}.{body}").as_bytes());
    let signature = hex::encode(tag);
    let response = http_client()
        .post(service.url("/webhooks/gateway"))
        .header("Stripe-Signature", format!("t={time},v1=00,v1={signature}"))
        .body(body.to_string())
        .send()
        .await?;
    Ok(response.status().as_u16())
}

struct Server {
    books: Mutex<Books>,
    script: Box<dyn Fn(&StripeCall) -> StripeReply + Send + Sync>,
    is_held: watch::Sender<bool>,
}

#[derive(Default)]
struct Books {
    /// Oldest first.
    intents: Vec<StripeIntent>,
    calls: Vec<StripeCall>,
    attempts: HashMap<(Option<Uuid>, Step), usize>,
    /// By idempotency key.
    responses: HashMap<String, Response>,
}

type Response = (StatusCode, Json<Value>);

struct Request {
    step: Step,
    /// The id of the intent that the request refers to.
    intent_id: Option<String>,
    key: Option<String>,
    has_traceparent: bool,
    /// The form of a POST, or the query of a GET.
    form: HashMap<String, String>,
}

async fn handle(
    State(server): State<Arc<Server>>,
    method: Method,
    uri: Uri,
    headers: HeaderMap,
    Form(form): Form<HashMap<String, String>>,
) -> Response {
    let path: Vec<&str> = uri.path().split('/').skip(2).collect();
    let (step, intent_id) = match (method, &path[..]) {
        (Method::POST, ["payment_intents"]) => (Step::Create, None),
        (Method::POST, ["payment_intents", id, "confirm"]) => (Step::Confirm, Some(*id)),
        (Method::POST, ["payment_intents", id, "cancel"]) => (Step::Cancel, Some(*id)),
        (Method::POST, ["refunds"]) => {
            (Step::Refund, form.get("payment_intent").map(String::as_str))
        }
        (Method::GET, ["payment_intents"]) => (Step::List, None),
        (Method::GET, ["payment_intents", "search"]) => (Step::Search, None),
        (Method::GET, ["payment_intents", id]) => (Step::Retrieve, Some(*id)),
        (Method::GET, ["disputes"]) => (Step::ListDisputes, None),
        _ => return error(404, "unknown_route"),
    };
    let key = headers
        .get("idempotency-key")
        .and_then(|key| key.to_str().ok());
    let request = Request {
        step,
        intent_id: intent_id.map(str::to_owned),
        key: key.map(str::to_owned),
        has_traceparent: headers.contains_key("traceparent"),
        form,
    };
    let _ = server
        .is_held
        .subscribe()
        .wait_for(|is_held| !is_held)
        .await;
    let (response, delay) = server.respond(&request);
    tokio::time::sleep(delay).await;
    response
}

impl Server {
    fn books(&self) -> MutexGuard<'_, Books> {
        self.books.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Returns the response, and how long it takes to arrive.
    fn respond(self: &Arc<Self>, request: &Request) -> (Response, Duration) {
        let mut books = self.books();
        let call = books.record(request);
        let reply = (self.script)(&call);
        let delay = match reply {
            StripeReply::DoneAfter(delay) => delay,
            _ => Duration::ZERO,
        };
        if let Some(replay) = request
            .key
            .as_ref()
            .and_then(|key| books.responses.get(key))
        {
            return (replay.clone(), delay);
        }
        let response = match reply {
            StripeReply::Error(status, code) => error(status, code),
            StripeReply::DoneWithStatus(status) => {
                let _ = books.apply(request, reply);
                error(status, "api_error")
            }
            _ => books.apply(request, reply),
        };
        // A wrong key and a rate limit turn a request away before Stripe looks at its key.
        if let Some(key) = &request.key
            && !matches!(response.0.as_u16(), 401 | 429)
        {
            books.responses.insert(key.clone(), response.clone());
        }
        match reply {
            // After a refused second refund, the change could hit a later refund from the dashboard.
            StripeReply::DoneThen(delay, change) if response.0.is_success() => {
                self.change_later(request, &[(delay, change)]);
            }
            StripeReply::RequiresAction(changes) => self.change_later(request, changes),
            _ => {}
        }
        (response, delay)
    }

    fn change_later(self: &Arc<Self>, request: &Request, changes: &[TimedChange]) {
        for &(delay, change) in changes {
            let server = Arc::clone(self);
            let id = request.intent_id.clone();
            tokio::spawn(async move {
                tokio::time::sleep(delay).await;
                server.books().find(id.as_deref()).map(change)
            });
        }
    }
}

impl Books {
    fn find(&mut self, id: Option<&str>) -> Option<&mut StripeIntent> {
        self.intents
            .iter_mut()
            .rfind(|intent| Some(&*intent.id) == id)
    }

    fn record(&mut self, request: &Request) -> StripeCall {
        let intent = match self.find(request.intent_id.as_deref()) {
            Some(intent) => intent.clone(),
            None => StripeIntent::new(&request.form),
        };
        let attempt = self
            .attempts
            .entry((intent.payment_id, request.step))
            .or_default();
        *attempt += 1;
        let call = StripeCall {
            step: request.step,
            amount: intent.amount,
            attempt: *attempt,
            has_traceparent: request.has_traceparent,
        };
        self.calls.push(call);
        call
    }

    fn apply(&mut self, request: &Request, reply: StripeReply) -> Response {
        match request.step {
            Step::Create => {
                let intent = StripeIntent::new(&request.form);
                let response = ok(intent.to_json());
                self.intents.push(intent);
                response
            }
            Step::List => self.list(&request.form),
            Step::ListDisputes => self.list_disputes(&request.form),
            Step::Search => self.search(&request.form),
            _ => match self.find(request.intent_id.as_deref()) {
                Some(intent) => apply_to_intent(intent, request, reply),
                None => error(404, "resource_missing"),
            },
        }
    }

    fn list(&self, query: &HashMap<String, String>) -> Response {
        let mut newest_first = self.intents.iter().rev();
        if let Some(cursor) = query.get("starting_after") {
            newest_first.find(|intent| intent.id == *cursor);
        }
        let limit = query.get("limit").and_then(|limit| limit.parse().ok());
        let page = newest_first.by_ref().take(limit.unwrap_or(10));
        let data: Vec<Value> = page.map(StripeIntent::to_json).collect();
        ok(json!({"data": data, "has_more": newest_first.next().is_some()}))
    }

    fn list_disputes(&self, query: &HashMap<String, String>) -> Response {
        let data: Vec<Value> = self
            .intents
            .iter()
            .filter(|intent| {
                query
                    .get("payment_intent")
                    .is_none_or(|id| *id == intent.id)
            })
            .filter_map(StripeIntent::dispute_to_json)
            .collect();
        ok(json!({"data": data, "has_more": false}))
    }

    fn search(&self, query: &HashMap<String, String>) -> Response {
        let matches = |intent: &&StripeIntent| {
            let own_query = intent
                .payment_id
                .map(|id| format!("metadata['payment_id']:'{id}'"));
            own_query.as_ref() == query.get("query")
                && intent.created + SEARCH_LAG_SECONDS <= unix_time()
        };
        let data: Vec<Value> = self
            .intents
            .iter()
            .filter(matches)
            .map(StripeIntent::to_json)
            .collect();
        ok(json!({"data": data, "has_more": false}))
    }
}

fn apply_to_intent(intent: &mut StripeIntent, request: &Request, reply: StripeReply) -> Response {
    let unexpected_state = || error(400, "payment_intent_unexpected_state");
    match (request.step, reply) {
        (Step::Confirm, _) if intent.status != "requires_confirmation" => {
            return unexpected_state();
        }
        (Step::Confirm, StripeReply::Declined(code)) => {
            intent.fail(code);
            return (
                StatusCode::PAYMENT_REQUIRED,
                Json(json!({"error": card_error(code)})),
            );
        }
        (Step::Confirm, StripeReply::RequiresAction(_)) => intent.status = "requires_action",
        (Step::Confirm, _) => intent.status = "succeeded",
        (Step::Cancel, _) if !intent.status.starts_with("requires_") => return unexpected_state(),
        (Step::Cancel, _) => intent.cancel(),
        (Step::Refund, _) if intent.dispute.is_some() => {
            return error(400, "charge_disputed");
        }
        (Step::Refund, _) if !intent.is_refundable() => {
            return error(400, "charge_already_refunded");
        }
        (Step::Refund, _) => {
            intent.refunds.push("succeeded");
            intent.api_refunds += 1;
            let payment_id = request.form.get("metadata[payment_id]");
            intent.refund_payment_id = payment_id.and_then(|id| id.parse().ok());
            return ok(json!({"id": "re_1", "status": "succeeded"}));
        }
        _ => {}
    }
    ok(intent.to_json())
}

fn ok(body: Value) -> Response {
    (StatusCode::OK, Json(body))
}

fn error(status: u16, code: &str) -> Response {
    let kind = if status < 500 {
        "invalid_request_error"
    } else {
        "api_error"
    };
    let status = StatusCode::from_u16(status).expect("it is a status");
    (status, Json(json!({"error": {"type": kind, "code": code}})))
}
