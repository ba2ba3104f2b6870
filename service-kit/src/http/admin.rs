//! Health and metrics routes.

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, Instant};

use axum::extract::State;
use axum::http::{StatusCode, header};
use axum::middleware::map_response;
use axum::response::{IntoResponse, Response};
use axum::routing::{get, get_service};
use axum::{Json, Router};
use futures::FutureExt;
use metrics_exporter_prometheus::PrometheusHandle;
use outbox_core::Broker;
use outbox_core::db::{acquire, on_live_connection};
use outbox_core::recovery::SECOND_DATABASE;
use outbox_core::telemetry::{Health, error_chain};
use serde_json::json;
use sqlx::PgPool;
use tokio::sync::Mutex;
use tokio::time::sleep;

use crate::db::pool::is_writable;
use crate::health::{CONNECTIONS, PROBE, REQUESTS, SIGNING_KEYS, START, STOP, WRONG_SETTINGS};
use crate::http::middleware::NO_STORE;
use crate::telemetry::metrics;

/// Health components.
const DATABASE: &str = "database";
const BROKER: &str = "broker";

const PING_TIMEOUT: Duration = Duration::from_secs(2);

/// If the check has got no connection after this time, it also asks the spare pool for one.
const BUSY_AFTER: Duration = Duration::from_millis(250);

/// How long a scrape waits for the check of readiness.
const SCRAPE_WAIT: Duration = Duration::from_millis(250);

/// The kind of program that serves the admin routes.
#[derive(Debug, Clone, Copy)]
pub enum Program {
    Service,
    Relay,
}

/// The admin routes. They check the database through `db`, or through `spare_db` while `db` is busy.
/// `broker` may be set later.
pub fn admin(
    program: Program,
    health: Health,
    db: PgPool,
    spare_db: PgPool,
    broker: Arc<OnceLock<Broker>>,
) -> Router {
    // A relay has the label `service` of its service. If the relay exported its readiness, it would
    // hide that no instance of the API is ready.
    let scrape = match program {
        Program::Service => get(render_metrics_with_readiness),
        Program::Relay => get(render_metrics),
    };
    Router::new()
        .route("/health/live", get(|| async { "live\n" }))
        .route("/health/status", get(status))
        .route("/health/ready", get(ready))
        .route("/metrics", scrape)
        .with_state(Admin {
            health,
            db,
            spare_db,
            last_ping: Arc::default(),
            broker,
            metrics: metrics::handle(),
        })
}

/// `/health/ready` for the API's listener, because some platforms can check only the one port that
/// they route requests to. Anybody can reach that port, so the response has no reasons. A cache
/// that stored the response would hide a change of readiness.
pub fn public_readiness(admin_routes: Router) -> Router {
    let without_reasons =
        async |response: Response| (response.status(), [(header::CACHE_CONTROL, NO_STORE)]);
    let ready = get_service(admin_routes).layer(map_response(without_reasons));
    Router::new().route("/health/ready", ready)
}

#[derive(Clone)]
struct Admin {
    health: Health,
    db: PgPool,
    spare_db: PgPool,
    last_ping: Arc<Mutex<Option<Ping>>>,
    broker: Arc<OnceLock<Broker>>,
    metrics: PrometheusHandle,
}

struct Ping {
    ended_at: Instant,
    failure: Option<String>,
}

/// 503 with the reasons if any component fails. Warnings are shown, and do not change the status.
async fn status(State(admin): State<Admin>) -> impl IntoResponse {
    respond(reasons(&admin).await, admin.health.warnings())
}

/// 200 if the service can serve requests, which it can without its broker and its handlers.
async fn ready(State(admin): State<Admin>) -> impl IntoResponse {
    respond(readiness_failures(reasons(&admin).await), BTreeMap::new())
}

async fn reasons(admin: &Admin) -> BTreeMap<String, String> {
    let mut reasons = admin.health.reasons();
    if let Some(failure) = ping_database(admin).await {
        reasons.insert(DATABASE.to_owned(), failure);
    }
    if let Some(broker) = admin.broker.get().filter(|broker| !broker.is_connected()) {
        reasons.insert(
            BROKER.to_owned(),
            format!("not connected: {}", broker.last_error()),
        );
    }
    reasons
}

/// Returns why the database takes no writes, if it takes none.
///
/// Requests that arrive during a ping share its result. Otherwise a flood of health requests, which
/// need no token, could take every connection of the pool.
async fn ping_database(admin: &Admin) -> Option<String> {
    let asked_at = Instant::now();
    let mut last_ping = admin.last_ping.lock().await;
    if let Some(ping) = last_ping.as_ref().filter(|ping| ping.ended_at > asked_at) {
        return ping.failure.clone();
    }
    // An instance that is only busy must stay ready. Otherwise its load would move to the other instances,
    // and make them unready too.
    let ping = on_live_connection(&admin.db, || async {
        let mut connection = tokio::select! {
            connection = acquire(&admin.db) => connection?,
            spare = sleep(BUSY_AFTER).then(|()| acquire(&admin.spare_db)) => spare?,
        };
        is_writable(&mut *connection).await
    });
    let failure = match tokio::time::timeout(PING_TIMEOUT, ping).await {
        Ok(Ok(true)) => None,
        Ok(Ok(false)) => Some("takes no writes".to_owned()),
        Ok(Err(error)) => Some(error_chain(&error)),
        Err(_elapsed) => Some("no response in 2 seconds".to_owned()),
    };
    *last_ping = Some(Ping {
        ended_at: Instant::now(),
        failure: failure.clone(),
    });
    failure
}

fn readiness_failures(mut reasons: BTreeMap<String, String>) -> BTreeMap<String, String> {
    reasons.retain(|component, _| {
        [
            START,
            STOP,
            DATABASE,
            SECOND_DATABASE,
            PROBE,
            REQUESTS,
            CONNECTIONS,
            SIGNING_KEYS,
            WRONG_SETTINGS,
        ]
        .contains(&component.as_str())
    });
    reasons
}

fn respond(
    reasons: BTreeMap<String, String>,
    warnings: BTreeMap<String, String>,
) -> impl IntoResponse {
    let (code, mut body) = if reasons.is_empty() {
        (StatusCode::OK, json!({"status": "ready"}))
    } else {
        let body = json!({"status": "not ready", "reasons": reasons});
        (StatusCode::SERVICE_UNAVAILABLE, body)
    };
    if !warnings.is_empty() {
        body["warnings"] = json!(warnings);
    }
    (code, Json(body))
}

/// Each scrape checks the readiness, so the gauge needs neither requests nor a probe.
///
/// The check has a task of its own, because a database that hangs must not delay the scrape. That
/// task ends with its ping, and the next scrape then shows its result.
async fn render_metrics_with_readiness(State(admin): State<Admin>) -> impl IntoResponse {
    let gauge = ::metrics::gauge!(metrics::READY);
    let check = tokio::spawn({
        let admin = admin.clone();
        async move {
            let is_ready = readiness_failures(reasons(&admin).await).is_empty();
            gauge.set(f64::from(is_ready));
        }
    });
    let _ = tokio::time::timeout(SCRAPE_WAIT, check).await;
    render_metrics(State(admin)).await
}

async fn render_metrics(State(admin): State<Admin>) -> impl IntoResponse {
    (
        [(header::CONTENT_TYPE, "text/plain; version=0.0.4")],
        admin.metrics.render(),
    )
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;
    use sqlx::postgres::PgPoolOptions;
    use test_support::eventually;
    use test_support::things::WAIT_TIMEOUT;

    use super::*;

    async fn admin_with_connections(connections: u32) -> Admin {
        let url = test_support::new_database("health").await.unwrap();
        let db = PgPoolOptions::new().max_connections(connections);
        Admin {
            health: Health::default(),
            db: db.connect_lazy(&url).unwrap(),
            spare_db: PgPool::connect_lazy(&url).unwrap(),
            last_ping: Arc::default(),
            broker: Arc::default(),
            metrics: metrics::handle(),
        }
    }

    #[tokio::test]
    async fn an_instance_whose_connections_are_all_busy_is_ready() {
        let admin = admin_with_connections(1).await;
        let _busy = admin.db.acquire().await.unwrap();
        eventually(WAIT_TIMEOUT, "the instance is ready", async || {
            let reasons = reasons(&admin).await;
            reasons.is_empty().ok_or(reasons)
        })
        .await;
    }

    #[tokio::test]
    async fn a_flood_of_health_requests_takes_one_connection() {
        let admin = admin_with_connections(10).await;
        let responses = join_all((0..200).map(|_| reasons(&admin))).await;
        match admin.db.size() + admin.spare_db.size() {
            // On a slow machine, the ping can time out before its connection is open.
            0 => assert_eq!(responses[0][DATABASE], "no response in 2 seconds"),
            connections => assert_eq!(connections, 1),
        }
    }
}
