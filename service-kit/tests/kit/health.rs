//! How failures change the health of a service, and its gauge of readiness.

use std::time::{Duration, Instant};

use sqlx::PgPool;
use test_support::processes::{await_unhealthy, get_admin};
use test_support::requests::{send, try_send};
use test_support::rows::run;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, Proxy, Service, TEMPLATE, eventually, http_client, new_database};
use uuid::Uuid;

/// Scrapes until the gauge has this value. A scrape counts only if it takes less than the two seconds
/// for which `/health/ready` waits for the database.
pub async fn await_ready_gauge(service: &Service, value: u8) {
    let expected = format!("process_ready {value}");
    eventually(WAIT_TIMEOUT, &expected, async || {
        let scrape = http_client().get(service.admin_url("/metrics"));
        let page = try_send(scrape.timeout(Duration::from_secs(1))).await;
        let page = page.map_err(|error| error.to_string())?.body;
        page.lines().any(|line| line == expected).ok_or(page)
    })
    .await;
}

#[tokio::test]
async fn a_service_exports_its_readiness_while_its_database_hangs_and_a_relay_exports_none() {
    let nats = Nats::start().await.unwrap();
    let database = new_database("parcels").await.unwrap();
    let (database, proxy) = Proxy::of(&database).await.unwrap();
    let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    let service = Service::start(TEMPLATE, &settings).await.unwrap();
    await_ready_gauge(&service, 1).await;
    proxy.hold(true);
    await_ready_gauge(&service, 0).await;
    proxy.hold(false);
    await_ready_gauge(&service, 1).await;

    let relay = Service::start("outbox-relay", &settings).await.unwrap();
    relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let page = get_admin(&relay, "/metrics").await;
    assert!(!page.body.contains("process_ready"), "{page:?}");
}

#[tokio::test]
async fn a_release_that_cannot_write_is_never_ready() {
    let nats = Nats::start().await.unwrap();
    let database = new_database("parcels").await.unwrap();
    let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    let working = Service::start(TEMPLATE, &settings).await.unwrap();
    working.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let db = PgPool::connect(&database).await.unwrap();
    run(&db, "ALTER TABLE parcels ADD weight int NOT NULL").await;

    let broken = Service::start(TEMPLATE, &settings).await.unwrap();
    // The component `requests` appears when the probe has failed for three seconds.
    let reasons = eventually(WAIT_TIMEOUT, "the probe keeps failing", async || {
        let ready = try_send(http_client().get(broken.admin_url("/health/ready"))).await;
        let ready = ready.map_err(|error| error.to_string())?;
        assert_eq!(ready.status, 503, "{ready:?}");
        let reasons = ready.json()["reasons"].take();
        let has_lasted = reasons["requests"].is_string();
        has_lasted.then_some(reasons).ok_or(ready.body)
    })
    .await;
    let reason = reasons["readiness probe"].as_str().unwrap();
    assert!(reason.contains("probe has failed"), "{reason}");
    assert!(reason.contains("weight"), "{reason}");

    run(&db, "ALTER TABLE parcels DROP weight").await;
    broken.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_new_service_is_unready_while_requests_fail_and_not_after_one_failure() {
    let database = new_database("parcels").await.unwrap();
    let settings = [
        ("DATABASE_URL", &*database),
        ("NATS_URL", Nats::shared().await.unwrap().url()),
    ];
    let service = Service::start("template-service", &settings).await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let db = PgPool::connect(&database).await.unwrap();
    let create = async || {
        let id = Uuid::now_v7();
        let put = http_client().put(service.url(&format!("/parcels/{id}")));
        send(put.json(&serde_json::json!({"reference": id}))).await
    };
    run(&db, "ALTER TABLE parcels RENAME TO away").await;
    create().await.problem(503);
    run(&db, "ALTER TABLE away RENAME TO parcels").await;
    // Readiness shows a failure that has lasted for three seconds.
    let refused = Instant::now();
    while refused.elapsed() < Duration::from_secs(5) {
        let health = get_admin(&service, "/health/status").await;
        assert_eq!(health.status, 200, "{health:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    run(&db, "ALTER TABLE parcels RENAME TO away").await;
    create().await.problem(503);
    await_unhealthy(&service, "requests").await;
    run(&db, "ALTER TABLE away RENAME TO parcels").await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
}
