// dev: only in the template
//! The requests of a generated service wait for a lock as any client of PostgreSQL does.

#![allow(clippy::unwrap_used)] // test helpers may panic

use std::time::Duration;

use serde_json::json;
use test_support::harness::Harness;
use test_support::{await_rows, http_client};
use tokio::task::JoinSet;
use tokio::time::timeout;
use uuid::Uuid;

#[tokio::test]
async fn the_requests_for_a_locked_parcel_wait_and_delay_no_other_parcel() {
    let stack = Harness::new(env!("CARGO_BIN_EXE_template-service"))
        .with_subscription(template_service::samples::subscription())
        .with_setting("DATABASE_LOCK_TIMEOUT", "10m")
        .start()
        .await;
    let put = |path: String| http_client().put(stack.service.url(&path));
    let create = |id: Uuid| put(format!("/parcels/{id}")).json(&json!({"reference": id}));
    let locked = Uuid::new_v4();
    stack.send(create(locked)).await;
    let lock = stack.db.begin_with("BEGIN; SELECT FROM parcels FOR UPDATE");
    let lock = lock.await.unwrap();
    let ship = || put(format!("/parcels/{locked}/shipped")).send();
    let waiting: JoinSet<_> = (0..6).map(|_| ship()).collect();
    // That is as long as a migration can hold a table up.
    let waits = "SELECT count(*) FROM pg_stat_activity
                 WHERE datname = current_database() AND wait_event_type = 'Lock'
                   AND query LIKE '%parcels%' AND query_start < now() - interval '1.5 seconds'";
    await_rows(&stack.db, waits, &["6"]).await;

    // After 30 s, the statement timeout would free the connections in any case.
    let other = timeout(Duration::from_secs(20), stack.send(create(Uuid::new_v4())));
    other.await.expect("another parcel does not wait");

    lock.rollback().await.unwrap();
    for response in waiting.join_all().await {
        assert_eq!(response.unwrap().status(), 204);
    }
}
// dev: end
