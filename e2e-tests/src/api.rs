//! An HTTP client for both services.

use std::time::Duration;

use anyhow::{Context, ensure};
use reqwest::{Client, RequestBuilder, Response, StatusCode};
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::{Value, json};
use test_support::{Service, http_client};
use tokio::time::{Instant, sleep};
use uuid::Uuid;

/// For how long a request is repeated while it gets 503.
const RETRY_TIMEOUT: Duration = Duration::from_secs(20);
/// What the services ask for with `Retry-After`.
const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Returns the body of a `POST /orders` that costs exactly `amount`, by which the tests choose what the
/// gateway answers. The tests, the demo and the benchmark all get their bodies here. The rows that a
/// body refers to, such as products, belong in `order-service/dev.sql`.
pub fn order_body(customer: Uuid, amount: i64, currency: &str) -> Value {
    json!({"customer_id": customer, "total": {"amount": amount, "currency": currency}})
}

/// An amount in minor units of its currency.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the HTTP contract")]
pub struct Money {
    pub amount: i64,
    pub currency: String,
}

/// An order as order-service shows it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the HTTP contract")]
pub struct Order {
    pub id: Uuid,
    pub customer_id: Uuid,
    pub status: String,
    pub total: Money,
    pub version: i64,
    pub created_at: String,
    pub updated_at: String,
}

/// A payment as payment-service shows it.
#[derive(Debug, Clone, PartialEq, Eq, Deserialize)]
#[expect(missing_docs, reason = "the fields are those of the HTTP contract")]
pub struct Payment {
    pub id: Uuid,
    pub order_id: Uuid,
    pub status: String,
    pub amount: Money,
    pub reason: Option<String>,
    pub version: i64,
    pub created_at: String,
    pub updated_at: String,
}

/// A client of one order-service and one payment-service.
///
/// Like a real client, it repeats a request after a 503, because a short pause of the database can
/// cause one. So if your test is to prove that a request gets no 503, send that request yourself.
#[derive(Clone)]
pub struct Api {
    http: Client,
    orders: String,
    payments: String,
}

impl Api {
    /// Creates a client.
    pub fn new(orders: &Service, payments: &Service) -> Self {
        Self {
            http: http_client(),
            orders: orders.url("/orders"),
            payments: payments.url("/payments"),
        }
    }

    /// Places an order.
    pub async fn place(
        &self,
        customer: Uuid,
        amount: i64,
        currency: &str,
    ) -> anyhow::Result<Order> {
        self.place_with(customer, amount, currency, None).await
    }

    /// Places an order with a payment method.
    pub async fn place_with(
        &self,
        customer: Uuid,
        amount: i64,
        currency: &str,
        payment_method: Option<&str>,
    ) -> anyhow::Result<Order> {
        let mut body = order_body(customer, amount, currency);
        body["payment_method"] = json!(payment_method);
        // A request that gets 503 may still commit, so without a key its repeat could place a
        // second order.
        let key = Uuid::new_v4().to_string();
        let request = self.http.post(&self.orders).header("Idempotency-Key", key);
        read(request.json(&body)).await
    }

    /// Reads an order.
    pub async fn order(&self, id: Uuid) -> anyhow::Result<Order> {
        read(self.http.get(format!("{}/{id}", self.orders))).await
    }

    /// Cancels an order.
    pub async fn cancel(&self, id: Uuid) -> anyhow::Result<Order> {
        read(self.http.post(format!("{}/{id}/cancel", self.orders))).await
    }

    /// Reads an order's payment, if there is one.
    pub async fn payment_of(&self, order: Uuid) -> anyhow::Result<Option<Payment>> {
        let request = self.http.get(format!("{}?order_id={order}", self.payments));
        let response = send_with_retries(request).await?;
        match response.status() {
            StatusCode::NOT_FOUND => Ok(None),
            _ => Ok(Some(parse(response).await?)),
        }
    }
}

async fn read<T: DeserializeOwned>(request: RequestBuilder) -> anyhow::Result<T> {
    parse(send_with_retries(request).await?).await
}

async fn send_with_retries(request: RequestBuilder) -> anyhow::Result<Response> {
    let deadline = Instant::now() + RETRY_TIMEOUT;
    loop {
        let copy = request
            .try_clone()
            .context("the request cannot be copied")?;
        let response = copy.send().await?;
        if response.status() != StatusCode::SERVICE_UNAVAILABLE || Instant::now() >= deadline {
            return Ok(response);
        }
        sleep(RETRY_DELAY).await;
    }
}

async fn parse<T: DeserializeOwned>(response: Response) -> anyhow::Result<T> {
    let status = response.status();
    let url = response.url().clone();
    let body = response.text().await?;
    ensure!(status.is_success(), "{url} responds {status}: {body}");
    Ok(serde_json::from_str(&body)?)
}
