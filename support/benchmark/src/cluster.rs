//! A deployment as in Kubernetes: three replicas of each service, separate relays, and a
//! gateway that takes 300 ms.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use anyhow::ensure;
use axum::http::StatusCode;
use axum::{Json, Router};
use serde_json::{Value, json};
use sqlx::PgPool;
use test_support::{Nats, Service, wait_until};
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::Bench;
use crate::load::{Percentiles, place_amounts};
use crate::pair::placed_to_paid;
use crate::usage::peak_megabytes;

pub const REPLICAS: usize = 3;
const RELAYS: usize = 2;

/// Orders a second.
pub const RATE: u64 = 30;
pub const GATEWAY_LATENCY: Duration = Duration::from_millis(300);

pub const GOOD_AMOUNT: i64 = 12_500;
/// The gateway answers 503 for this amount.
pub const BAD_AMOUNT: i64 = 503;

const TIMEOUT: Duration = Duration::from_secs(300);

/// The processes and the database of one service.
pub struct Deployment {
    pub replicas: Vec<Service>,
    pub relays: Vec<Service>,
    pub db: PgPool,
}

impl Deployment {
    async fn start(
        bench: &Bench,
        name: &str,
        nats: &Nats,
        gateway_url: &str,
    ) -> anyhow::Result<Self> {
        let url = bench.postgres.create_database_of(name).await?;
        let common = [
            ("DATABASE_URL", &*url),
            ("NATS_URL", nats.url()),
            ("RUST_LOG", "error"),
        ];
        let settings = [
            &common[..],
            &[("RELAY", "off"), ("PAYMENT_GATEWAY_URL", gateway_url)],
        ]
        .concat();
        let mut deployment = Self {
            replicas: Vec::new(),
            relays: Vec::new(),
            db: PgPool::connect(&url).await?,
        };
        for _ in 0..REPLICAS {
            deployment
                .replicas
                .push(Service::start(name, &settings).await?);
        }
        let relay = [&common[..], &[("MAINTENANCE", "off")]].concat();
        for _ in 0..RELAYS {
            deployment
                .relays
                .push(Service::start("outbox-relay", &relay).await?);
        }
        Ok(deployment)
    }

    fn processes(&self) -> impl Iterator<Item = &Service> {
        self.replicas.iter().chain(&self.relays)
    }
}

pub struct Cluster {
    pub orders: Deployment,
    pub payments: Deployment,
    pub is_gateway_down: Arc<AtomicBool>,
    /// The calls that the gateway has answered, both look-ups and charges.
    pub gateway_calls: Arc<AtomicU64>,
    _gateway: AbortOnDropHandle<std::io::Result<()>>,
    // After the processes that use it.
    _nats: Nats,
}

impl Cluster {
    pub async fn start(bench: &Bench) -> anyhow::Result<Self> {
        let is_gateway_down = Arc::new(AtomicBool::new(false));
        let listener = TcpListener::bind("127.0.0.1:0").await?;
        let gateway_url = format!("http://{}", listener.local_addr()?);
        let gateway_calls = Arc::new(AtomicU64::new(0));
        let routes = gateway(Arc::clone(&is_gateway_down), Arc::clone(&gateway_calls));
        let server = axum::serve(listener, routes);
        let nats = bench.nats().await?;
        let cluster = Self {
            orders: Deployment::start(bench, "order-service", &nats, &gateway_url).await?,
            payments: Deployment::start(bench, "payment-service", &nats, &gateway_url).await?,
            is_gateway_down,
            gateway_calls,
            _gateway: AbortOnDropHandle::new(tokio::spawn(server.into_future())),
            _nats: nats,
        };
        for process in cluster.processes() {
            process.wait_until_ready(TIMEOUT).await?;
        }
        // Opens the connections and prepares the statements.
        cluster.pay(bench.load_duration / 4).await?;
        Ok(cluster)
    }

    /// Places orders at [`RATE`], with the amounts that `amount` chooses.
    pub async fn place(
        &self,
        duration: Duration,
        amount: impl Fn() -> i64,
    ) -> anyhow::Result<Vec<Uuid>> {
        let replicas: Vec<&Service> = self.orders.replicas.iter().collect();
        place_amounts(&replicas, RATE, duration, amount).await
    }

    /// Places good orders, and returns their latency.
    pub async fn pay(&self, duration: Duration) -> anyhow::Result<Percentiles> {
        self.latency(&self.place(duration, || GOOD_AMOUNT).await?)
            .await
    }

    /// Waits until the good ones among `orders` are paid, and returns their latency.
    pub async fn latency(&self, orders: &[Uuid]) -> anyhow::Result<Percentiles> {
        latency_of_good_orders(&self.orders.db, orders).await
    }

    /// Of the largest process.
    pub async fn peak_megabytes(&self) -> f64 {
        let mut peak = f64::NAN;
        for process in self.processes() {
            peak = peak.max(peak_megabytes(process.pid().await));
        }
        peak
    }

    fn processes(&self) -> impl Iterator<Item = &Service> {
        self.orders.processes().chain(self.payments.processes())
    }
}

/// Waits until those of `orders` that have [`GOOD_AMOUNT`] are paid, and returns their latency.
pub async fn latency_of_good_orders(
    orders_db: &PgPool,
    orders: &[Uuid],
) -> anyhow::Result<Percentiles> {
    wait_until(TIMEOUT, "the good orders are paid", async || {
        let sql =
            "SELECT count(*) FROM orders WHERE id = ANY ($1) AND amount = $2 AND status <> 'paid'";
        let unpaid: i64 = sqlx::query_scalar(sql)
            .bind(orders)
            .bind(GOOD_AMOUNT)
            .fetch_one(orders_db)
            .await?;
        ensure!(unpaid == 0, "{unpaid} are not paid");
        Ok(())
    })
    .await?;
    placed_to_paid(orders_db, orders).await
}

/// A gateway that fails each charge of [`BAD_AMOUNT`], and every call while it `is_down`.
pub fn gateway(is_down: Arc<AtomicBool>, calls: Arc<AtomicU64>) -> Router {
    Router::new().fallback(async move |charge: Option<Json<Value>>| {
        tokio::time::sleep(GATEWAY_LATENCY).await;
        calls.fetch_add(1, Ordering::Relaxed);
        if is_down.load(Ordering::Relaxed)
            || charge
                .as_ref()
                .is_some_and(|charge| charge["amount"] == BAD_AMOUNT)
        {
            return Err(StatusCode::SERVICE_UNAVAILABLE);
        }
        // A look-up. It keeps no ledger, so the service charges again.
        let Some(Json(charge)) = charge else {
            return Ok(Json(json!({"charges": []})));
        };
        Ok(Json(
            json!({"id": charge["payment_id"], "status": "captured"}),
        ))
    })
}
