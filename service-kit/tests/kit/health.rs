//! How failing requests change the health of a service.

use std::time::{Duration, Instant};

use sqlx::PgPool;
use test_support::processes::await_unhealthy;
use test_support::requests::send;
use test_support::rows::run;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, Postgres, Service, http_client};
use uuid::Uuid;

#[tokio::test]
#[ignore = "long drill"]
async fn a_new_service_is_unready_while_requests_fail_and_not_after_one_failure() {
    let database = Postgres::shared()
        .await
        .unwrap()
        .create_database("parcels")
        .await
        .unwrap();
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
        let health = send(http_client().get(service.admin_url("/health/status"))).await;
        assert_eq!(health.status, 200, "{health:?}");
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    run(&db, "ALTER TABLE parcels RENAME TO away").await;
    create().await.problem(503);
    await_unhealthy(&service, "requests").await;
    run(&db, "ALTER TABLE away RENAME TO parcels").await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
}
