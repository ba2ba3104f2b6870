//! The pages of the admin listener: `/health/live`, `/health/ready`, `/health/status`, `/metrics`.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use outbox_core::{Broker, Health, error_chain};
use sqlx::PgPool;

use crate::db::pool::takes_writes;
use crate::health::{CONNECTIONS, REQUESTS, START, STOP};
use crate::telemetry::metrics;

/// Health components.
const DATABASE: &str = "database";
const BROKER: &str = "broker";

/// How long readiness waits for an answer of the database.
const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The routes of the admin listener. A program that learns later which broker it needs sets `broker` then.
pub fn admin(health: Health, db: PgPool, broker: Arc<OnceLock<Broker>>) -> Router {
    Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/status", get(status))
        .route("/health/ready", get(ready))
        .route("/metrics", get(metrics_page))
        .with_state(Admin { health, db, broker, metrics: metrics::handle() })
}

#[derive(Clone)]
struct Admin {
    health: Health,
    db: PgPool,
    broker: Arc<OnceLock<Broker>>,
    metrics: PrometheusHandle,
}

/// 503 with the reasons if any component fails.
async fn status(State(admin): State<Admin>) -> impl IntoResponse {
    respond(reasons(&admin).await)
}

/// 200 if the service can serve requests, which it can without its broker and its handlers.
async fn ready(State(admin): State<Admin>) -> impl IntoResponse {
    respond(for_clients(reasons(&admin).await))
}

async fn reasons(admin: &Admin) -> BTreeMap<String, String> {
    let mut reasons = admin.health.reasons();
    match tokio::time::timeout(PING_TIMEOUT, takes_writes(&admin.db)).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => _ = reasons.insert(DATABASE.to_owned(), "takes no writes".to_owned()),
        Ok(Err(error)) => _ = reasons.insert(DATABASE.to_owned(), error_chain(&error)),
        Err(_elapsed) => _ = reasons.insert(DATABASE.to_owned(), "no answer in 2 seconds".to_owned()),
    }
    if let Some(broker) = admin.broker.get().filter(|broker| !broker.is_connected()) {
        reasons.insert(BROKER.to_owned(), format!("not connected: {}", broker.last_error()));
    }
    reasons
}

fn for_clients(mut reasons: BTreeMap<String, String>) -> BTreeMap<String, String> {
    reasons.retain(|part, _| [START, STOP, DATABASE, REQUESTS, CONNECTIONS].contains(&part.as_str()));
    reasons
}

fn respond(reasons: BTreeMap<String, String>) -> impl IntoResponse {
    if reasons.is_empty() {
        (StatusCode::OK, Json(serde_json::json!({"status": "ready"})))
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, Json(serde_json::json!({"status": "not ready", "reasons": reasons})))
    }
}

async fn metrics_page(State(admin): State<Admin>) -> impl IntoResponse {
    ([(header::CONTENT_TYPE, "text/plain; version=0.0.4")], admin.metrics.render())
}
