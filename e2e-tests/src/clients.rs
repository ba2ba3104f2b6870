//! Clients that retry across instances under one idempotency key.

use std::collections::BTreeMap;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use reqwest::{Client, RequestBuilder, StatusCode};
use serde_json::{Value, json};
use test_support::http_client;
use tokio::sync::{RwLock, RwLockWriteGuard};
use tokio::time::{Instant, sleep, sleep_until};
use uuid::Uuid;

use crate::api::order_body;
use crate::schedule::OrderPlan;

const REQUEST_TIMEOUT: Duration = Duration::from_secs(3);
const RETRY_DELAY: Duration = Duration::from_millis(100);

/// An order that returned 201.
#[derive(Debug, Clone)]
pub(crate) struct Placed {
    pub(crate) id: Uuid,
    pub(crate) amount: i64,
    /// Its cancellation returned 200.
    pub(crate) is_cancelled: bool,
}

/// Clients of some instances of order-service.
pub struct Clients {
    http: Client,
    /// The `/orders` of each instance.
    instances: Vec<String>,
    payment_method: Option<&'static str>,
    responses: Mutex<BTreeMap<String, usize>>,
    /// Each request of a plan holds this for reading, from its first attempt to its response.
    requests: RwLock<()>,
}

impl Clients {
    /// Clients of the instances with these `/orders`.
    pub fn new(instances: Vec<String>) -> Self {
        Self {
            http: http_client(),
            instances,
            payment_method: None,
            responses: Mutex::default(),
            requests: RwLock::default(),
        }
    }

    /// Places every order with this payment method.
    pub(crate) fn with_payment_method(self, payment_method: &'static str) -> Self {
        Self {
            payment_method: Some(payment_method),
            ..self
        }
    }

    /// Response counts by status.
    pub(crate) fn responses(&self) -> BTreeMap<String, usize> {
        self.responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .clone()
    }

    /// Waits until every request has its response, and holds new ones back until the guard is dropped.
    pub(crate) async fn pause(&self) -> RwLockWriteGuard<'_, ()> {
        self.requests.write().await
    }

    /// Executes the plan. Fails if a response violates the contract.
    pub(crate) async fn execute(
        &self,
        plan: &OrderPlan,
        started_at: Instant,
    ) -> Result<Placed, String> {
        sleep_until(started_at + plan.at).await;
        let request = self.requests.read().await;
        let id = if plan.is_duplicated {
            let (one, other) = tokio::join!(
                self.place(plan, plan.instance),
                self.place(plan, plan.instance + 1)
            );
            let one = one?;
            let other = other?;
            if one != other {
                return Err(format!(
                    "key {} stands for two orders, {one} and {other}",
                    plan.key
                ));
            }
            one
        } else {
            self.place(plan, plan.instance).await?
        };
        drop(request);
        let mut placed = Placed {
            id,
            amount: plan.amount,
            is_cancelled: false,
        };
        if let Some(after) = plan.cancelled_after {
            sleep(after).await;
            let _request = self.requests.read().await;
            placed.is_cancelled = self.cancel(id, plan.instance).await?;
        }
        Ok(placed)
    }

    async fn place(&self, plan: &OrderPlan, first: usize) -> Result<Uuid, String> {
        self.order(plan.key, plan.customer, plan.amount, first)
            .await
    }

    /// Places an order and returns its id. Tries instances round-robin, from index `first`.
    pub async fn order(
        &self,
        key: Uuid,
        customer: Uuid,
        amount: i64,
        first: usize,
    ) -> Result<Uuid, String> {
        let mut body = order_body(customer, amount, "EUR");
        body["payment_method"] = json!(self.payment_method);
        let place = |orders: &str| {
            self.http
                .post(orders)
                .header("Idempotency-Key", key.to_string())
                .json(&body)
        };
        let (status, order) = self.send_with_retries(first, place).await;
        let matches_request = order["total"] == json!({"amount": amount, "currency": "EUR"})
            && order["customer_id"] == body["customer_id"];
        match order["id"].as_str().and_then(|id| id.parse().ok()) {
            Some(id) if status == StatusCode::CREATED && matches_request => Ok(id),
            _ => Err(format!("placing {body} returned {status}: {order}")),
        }
    }

    /// Cancels an order. Returns whether it could be cancelled, which a declined order cannot.
    pub async fn cancel(&self, id: Uuid, first: usize) -> Result<bool, String> {
        let cancel = |orders: &str| self.http.post(format!("{orders}/{id}/cancel"));
        let (status, response) = self.send_with_retries(first, cancel).await;
        match (status, response["status"].as_str()) {
            (StatusCode::OK, Some("cancelled" | "refunded")) => Ok(true),
            (StatusCode::CONFLICT, _) => Ok(false),
            _ => Err(format!(
                "cancelling order {id} returned {status}: {response}"
            )),
        }
    }

    /// Retries round-robin after transport errors and 5xx, whose outcome is unknown.
    async fn send_with_retries(
        &self,
        first: usize,
        request: impl Fn(&str) -> RequestBuilder,
    ) -> (StatusCode, Value) {
        for instance in self.instances.iter().cycle().skip(first) {
            let response = read(request(instance)).await;
            self.count(&response);
            match response {
                Ok((status, body)) if !status.is_server_error() => return (status, body),
                _ => sleep(RETRY_DELAY).await,
            }
        }
        unreachable!("the instances cycle forever")
    }

    fn count(&self, response: &reqwest::Result<(StatusCode, Value)>) {
        let name = response
            .as_ref()
            .map_or("none".to_owned(), |(status, _)| status.as_str().to_owned());
        *self
            .responses
            .lock()
            .unwrap_or_else(PoisonError::into_inner)
            .entry(name)
            .or_default() += 1;
    }
}

async fn read(request: RequestBuilder) -> reqwest::Result<(StatusCode, Value)> {
    let response = request.timeout(REQUEST_TIMEOUT).send().await?;
    Ok((response.status(), response.json().await?))
}
