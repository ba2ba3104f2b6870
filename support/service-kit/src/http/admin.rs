//! Health and metrics routes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::response::IntoResponse;
use axum::routing::get;
use axum::{Json, Router};
use metrics_exporter_prometheus::PrometheusHandle;
use outbox_core::Broker;
use outbox_core::telemetry::{Health, error_chain};
use sqlx::PgPool;

use crate::db::pool::is_writable;
use crate::health::{CONNECTIONS, REQUESTS, START, STOP};
use crate::telemetry::metrics;

/// Health components.
const DATABASE: &str = "database";
const BROKER: &str = "broker";

const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// The admin routes. `broker` may be set later.
pub fn admin(health: Health, db: PgPool, broker: Arc<OnceLock<Broker>>) -> Router {
    Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/status", get(status))
        .route("/health/ready", get(ready))
        .route("/metrics", get(render_metrics))
        .with_state(Admin {
            health,
            db,
            broker,
            metrics: metrics::handle(),
        })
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
    respond(readiness_failures(reasons(&admin).await))
}

async fn reasons(admin: &Admin) -> BTreeMap<String, String> {
    let mut reasons = admin.health.reasons();
    match tokio::time::timeout(PING_TIMEOUT, is_writable(&admin.db)).await {
        Ok(Ok(true)) => {}
        Ok(Ok(false)) => _ = reasons.insert(DATABASE.to_owned(), "takes no writes".to_owned()),
        Ok(Err(error)) => _ = reasons.insert(DATABASE.to_owned(), error_chain(&error)),
        Err(_elapsed) => {
            _ = reasons.insert(DATABASE.to_owned(), "no response in 2 seconds".to_owned())
        }
    }
    if let Some(broker) = admin.broker.get().filter(|broker| !broker.is_connected()) {
        reasons.insert(
            BROKER.to_owned(),
            format!("not connected: {}", broker.last_error()),
        );
    }
    reasons
}

fn readiness_failures(mut reasons: BTreeMap<String, String>) -> BTreeMap<String, String> {
    reasons.retain(|component, _| {
        [START, STOP, DATABASE, REQUESTS, CONNECTIONS].contains(&component.as_str())
    });
    reasons
}

fn respond(reasons: BTreeMap<String, String>) -> impl IntoResponse {
    if reasons.is_empty() {
        (StatusCode::OK, Json(serde_json::json!({"status": "ready"})))
    } else {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            Json(serde_json::json!({"status": "not ready", "reasons": reasons})),
        )
    }
}

async fn render_metrics(State(admin): State<Admin>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4")],
        admin.metrics.render(),
    )
}
