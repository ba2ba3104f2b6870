//! An open-loop load: requests leave at a fixed rate, however slow the responses are.

use std::time::{Duration, Instant};

use anyhow::ensure;
use test_support::{Service, http_client};
use tokio::task::JoinSet;
use uuid::Uuid;

use crate::{order_request, with_new_key};

#[derive(Default)]
pub struct Responses {
    /// The orders that got 201.
    pub accepted: Vec<Uuid>,
    /// The latency in milliseconds of each 503 with `Retry-After`.
    pub rejected: Vec<f64>,
    pub failed: usize,
}

/// Places `rate` orders a second.
pub async fn place_orders(service: &Service, rate: u64, duration: Duration) -> Responses {
    place_orders_with(&[service], rate, duration, order_request).await
}

/// The same at several replicas in turn, with the bodies that `order` returns.
async fn place_orders_with(
    replicas: &[&Service],
    rate: u64,
    duration: Duration,
    order: impl Fn() -> serde_json::Value,
) -> Responses {
    let http = http_client();
    let mut requests = JoinSet::new();
    let started_at = Instant::now();
    for n in 0..(rate as f64 * duration.as_secs_f64()) as u32 {
        let due = started_at + Duration::from_secs(n.into()) / rate as u32;
        if due > Instant::now() {
            tokio::time::sleep_until(due.into()).await;
        }
        let replica = replicas[n as usize % replicas.len()];
        let request = with_new_key(http.post(replica.url("/orders")));
        let request = request.json(&order()).send();
        requests.spawn(async move {
            let response = request.await.ok()?;
            let is_rejected =
                response.status() == 503 && response.headers().contains_key("retry-after");
            let body: serde_json::Value = response.json().await.ok()?;
            Some(if is_rejected {
                Err(due.elapsed())
            } else {
                Ok(body["id"].as_str()?.parse().ok()?)
            })
        });
    }
    let mut responses = Responses::default();
    for response in requests.join_all().await {
        match response {
            Some(Ok(id)) => responses.accepted.push(id),
            Some(Err(latency)) => responses.rejected.push(latency.as_secs_f64() * 1e3),
            None => responses.failed += 1,
        }
    }
    responses
}

/// Places `rate` orders a second with the amounts that `amount` chooses, and returns their ids.
/// Fails unless every order is accepted.
pub async fn place_amounts(
    replicas: &[&Service],
    rate: u64,
    duration: Duration,
    amount: impl Fn() -> i64,
) -> anyhow::Result<Vec<Uuid>> {
    let order = || e2e_tests::order_body(Uuid::new_v4(), amount(), "EUR");
    let responses = place_orders_with(replicas, rate, duration, order).await;
    ensure!(
        responses.rejected.len() + responses.failed == 0,
        "order-service cannot take {rate} orders a second"
    );
    Ok(responses.accepted)
}

pub struct Percentiles {
    pub p50: f64,
    pub p99: f64,
    pub max: f64,
}

impl Percentiles {
    pub fn of(mut values: Vec<f64>) -> Self {
        values.sort_by(f64::total_cmp);
        let at = |part: f64| {
            values
                .get((values.len() as f64 * part) as usize)
                .copied()
                .unwrap_or(f64::NAN)
        };
        Self {
            p50: at(0.5),
            p99: at(0.99),
            max: values.last().copied().unwrap_or(f64::NAN),
        }
    }
}
