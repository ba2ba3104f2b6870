//! Places and cancels the demo's orders.

use std::collections::BTreeSet;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use e2e_tests::Service;
use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use test_support::http_client;
use tokio::time::sleep;
use uuid::Uuid;

use super::faults::lock;
use crate::stack::LONG_PENDING_AMOUNT;

/// Above order-service's `HTTP_RESPONSE_TIMEOUT`, so that the customer sees its 503.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(10);
const RETRY_DELAY: Duration = Duration::from_millis(500);

#[derive(Debug, Clone, Copy, PartialEq, Eq, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum OrderAction {
    One,
    Hundred,
    Declined,
    Pending,
    Cancel,
}

#[derive(Debug, Clone)]
pub struct Newest {
    pub amount: i64,
    /// `None` until order-service has accepted the order.
    pub id: Option<Uuid>,
    /// Of the latest request, which places the order or cancels it.
    pub progress: Progress,
    key: Uuid,
}

#[derive(Debug, Clone)]
pub enum Progress {
    UnderWay,
    /// What order-service did with the previous attempt.
    Retrying(String),
    Refused(String),
    Accepted,
}

/// Customers who repeat a request until order-service accepts or refuses it.
pub struct Shop {
    http: reqwest::Client,
    url: String,
    accepted: Mutex<BTreeSet<Uuid>>,
    newest: Mutex<Option<Newest>>,
}

impl Shop {
    pub fn new(orders: &Service) -> Self {
        Self {
            http: http_client(),
            url: orders.url("/orders"),
            accepted: Mutex::default(),
            newest: Mutex::default(),
        }
    }

    pub fn accepted(&self) -> BTreeSet<Uuid> {
        lock(&self.accepted).clone()
    }

    pub fn newest(&self) -> Option<Newest> {
        lock(&self.newest).clone()
    }

    /// Runs the action in the background.
    pub fn serve(self: &Arc<Self>, action: OrderAction) {
        match action {
            OrderAction::One => self.order(fastrand::i64(10..1_000) * 100),
            // The gateway declines amounts that end in 13.
            OrderAction::Declined => self.order(fastrand::i64(10..1_000) * 100 + 13),
            OrderAction::Pending => self.order(LONG_PENDING_AMOUNT),
            OrderAction::Hundred => {
                (0..100).for_each(|_| self.order(fastrand::i64(10..1_000) * 100))
            }
            OrderAction::Cancel => self.cancel(),
        }
    }

    fn order(self: &Arc<Self>, amount: i64) {
        let shop = Arc::clone(self);
        let key = Uuid::new_v4();
        *lock(&self.newest) = Some(Newest {
            amount,
            id: None,
            progress: Progress::UnderWay,
            key,
        });
        let body = e2e_tests::order_body(Uuid::new_v4(), amount, "EUR");
        tokio::spawn(async move {
            // Every attempt has the same key, so a lost response cannot cause a second order.
            let request = || {
                let request = shop.http.post(&shop.url).json(&body);
                request.header("Idempotency-Key", key.to_string())
            };
            shop.send(key, request).await;
        });
    }

    fn cancel(self: &Arc<Self>) {
        let Some(Newest {
            id: Some(id), key, ..
        }) = self.newest()
        else {
            return;
        };
        self.update(key, |newest| newest.progress = Progress::UnderWay);
        let shop = Arc::clone(self);
        let url = format!("{}/{id}/cancel", self.url);
        tokio::spawn(async move { shop.send(key, || shop.http.post(&url)).await });
    }

    /// Sends a request about the order with this `key`, until the outcome is known.
    async fn send(&self, key: Uuid, request: impl Fn() -> reqwest::RequestBuilder) {
        loop {
            let reason = match read(request()).await {
                Err(_) => "does not respond".to_owned(),
                Ok((status, _)) if status.is_server_error() => format!("responds with {status}"),
                Ok((status, body)) => return self.finish(key, status, &body),
            };
            self.update(key, |newest| newest.progress = Progress::Retrying(reason));
            sleep(RETRY_DELAY).await;
        }
    }

    fn finish(&self, key: Uuid, status: StatusCode, body: &Value) {
        let Ok(id) = Uuid::deserialize(&body["id"]) else {
            let reason = body["detail"]
                .as_str()
                .unwrap_or(status.as_str())
                .to_owned();
            return self.update(key, |newest| newest.progress = Progress::Refused(reason));
        };
        lock(&self.accepted).insert(id);
        self.update(key, |newest| {
            newest.id = Some(id);
            newest.progress = Progress::Accepted;
        });
    }

    /// Does nothing if a newer order has been placed since the one with this `key`.
    fn update(&self, key: Uuid, change: impl FnOnce(&mut Newest)) {
        if let Some(newest) = lock(&self.newest)
            .as_mut()
            .filter(|newest| newest.key == key)
        {
            change(newest);
        }
    }
}

async fn read(request: reqwest::RequestBuilder) -> reqwest::Result<(StatusCode, Value)> {
    let response = request.timeout(REQUEST_TIMEOUT).send().await?;
    Ok((response.status(), response.json().await?))
}
