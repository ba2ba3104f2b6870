//! The pages of the admin listener: `/health/live`, `/health/ready`, `/health/serving`, `/health/started`, `/metrics`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use sqlx::PgPool;

use outbox_core::{Broker, Health, describe};

use crate::database::takes_writes;
use crate::gate::OUTBOX;
use crate::measure;
use crate::process::{START, STOP};
use crate::trial::{CONNECTIONS, REQUESTS};

/// Readiness names the database and the broker by these.
const DATABASE: &str = "database";
const BROKER: &str = "broker";

/// How long readiness waits for an answer of the database.
const ANSWERS_WITHIN: Duration = Duration::from_secs(2);

/// A startup probe ends with its first green answer, and a failure shows only after some seconds.
const TRIED_FOR: Duration = Duration::from_secs(10);

/// The routes of the admin listener. A program that learns later which broker it needs sets `broker` then.
pub fn admin(health: Health, db: PgPool, broker: Arc<OnceLock<Broker>>) -> Router {
    Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/ready", get(ready))
        .route("/health/serving", get(serving))
        .route("/health/started", get(started))
        .route("/metrics", get(metrics_page))
        .with_state(Admin { health, db, broker, begun: Arc::default(), metrics: measure::handle() })
}

#[derive(Clone)]
struct Admin {
    health: Health,
    db: PgPool,
    broker: Arc<OnceLock<Broker>>,
    /// When a startup probe first found that the start is complete.
    begun: Arc<OnceLock<Instant>>,
    metrics: PrometheusHandle,
}

/// Does all work get done?
async fn ready(State(admin): State<Admin>) -> impl IntoResponse {
    answer(reasons(&admin).await)
}

/// Should a balancer send clients here? A service takes their requests without its broker too.
async fn serving(State(admin): State<Admin>) -> impl IntoResponse {
    answer(for_clients(reasons(&admin).await))
}

/// Can this release do its work? A missing broker and a restored database are not its fault: then this only checks whether
/// the service can answer clients.
async fn started(State(admin): State<Admin>) -> impl IntoResponse {
    let mut reasons = reasons(&admin).await;
    if !reasons.contains_key(START) && admin.begun.get_or_init(Instant::now).elapsed() < TRIED_FOR {
        reasons.insert(START.to_owned(), "the service has worked for less than ten seconds".to_owned());
    }
    let is_outside = [BROKER, OUTBOX].iter().any(|part| reasons.contains_key(*part));
    answer(if is_outside { for_clients(reasons) } else { reasons })
}

async fn reasons(admin: &Admin) -> BTreeMap<String, String> {
    let mut reasons = admin.health.reasons();
    match tokio::time::timeout(ANSWERS_WITHIN, takes_writes(&admin.db)).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => _ = reasons.insert(DATABASE.to_owned(), "takes no writes".to_owned()),
        Ok(Err(error)) => _ = reasons.insert(DATABASE.to_owned(), describe(&error)),
        Err(_elapsed) => _ = reasons.insert(DATABASE.to_owned(), "no answer in 2 seconds".to_owned()),
    }
    if admin.broker.get().is_some_and(|broker| !broker.is_connected()) {
        reasons.insert(BROKER.to_owned(), "not connected".to_owned());
    }
    reasons
}

fn for_clients(mut reasons: BTreeMap<String, String>) -> BTreeMap<String, String> {
    reasons.retain(|part, _| [START, STOP, DATABASE, REQUESTS, CONNECTIONS].contains(&part.as_str()));
    reasons
}

fn answer(reasons: BTreeMap<String, String>) -> impl IntoResponse {
    if reasons.is_empty() {
        (StatusCode::OK, Json(serde_json::json!({"status": "ready"})))
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, Json(serde_json::json!({"status": "not ready", "reasons": reasons})))
    }
}

async fn metrics_page(State(admin): State<Admin>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], admin.metrics.render())
}
