// dev: only in the template
//! The routes of a generated service get their protection against locks from service-kit.

#![allow(clippy::unwrap_used)] // test helpers may panic

use std::time::Duration;

use serde_json::json;
use test_support::harness::Harness;
use test_support::http_client;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

#[tokio::test]
async fn the_requests_for_a_locked_parcel_delay_no_other_parcel() {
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
    let _lock = lock.await.unwrap();
    let mut waiting = JoinSet::new();
    for _ in 0..24 {
        waiting.spawn(put(format!("/parcels/{locked}/shipped")).send());
        sleep(Duration::from_millis(50)).await;
    }

    // After 30 s, the statement timeout would free the connections in any case.
    let other = timeout(Duration::from_secs(20), stack.send(create(Uuid::new_v4())));
    other.await.expect("another parcel does not wait");
}
// dev: end
