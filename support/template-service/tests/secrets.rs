// dev: only in the template
//! The running program shows no secret of `FOLLOW_UP_URL`, and can read that URL from a file.

use outbox_core::testing::make_timeout_due;
use serde_json::json;
use template_service::follow_up::FollowUpDue;
use test_support::harness::{Harness, ThirdParty};
use test_support::processes::{UNREACHABLE_DATABASE, run_to_end, startup_error, text};
use test_support::things::WAIT_TIMEOUT;
use test_support::{TEMPLATE, await_rows, eventually, http_client, private_folder};
use uuid::Uuid;

const UNREACHABLE: &str = "http://user:hunter2@127.0.0.1:1/hunter2?token=hunter2";

#[tokio::test]
async fn the_help_does_not_show_the_url() {
    let output = run_to_end(TEMPLATE, &["--help"], &[("FOLLOW_UP_URL", UNREACHABLE)]).await;
    let help = text(&output.stdout);
    assert!(help.contains("FOLLOW_UP_URL"), "{help}");
    assert!(!help.contains("hunter2"), "{help}");
}

#[tokio::test]
async fn an_invalid_url_ends_the_start_and_is_not_shown() {
    for url in [
        "http://user:hunter2@127.0.0.1:port",
        "user:hunter2@127.0.0.1",
        "file:/missing",
    ] {
        let settings = [UNREACHABLE_DATABASE, ("FOLLOW_UP_URL", url)];
        let error = startup_error(TEMPLATE, &settings).await;
        assert!(error.contains("FOLLOW_UP_URL"), "{error}");
        assert!(!error.contains("hunter2"), "{error}");
    }
}

#[tokio::test]
async fn a_failing_call_shows_no_secret_and_succeeds_once_the_file_has_a_working_url() {
    let folder = private_folder("secrets").unwrap();
    let file = folder.path().join("url");
    std::fs::write(&file, UNREACHABLE).unwrap();
    let stack = Harness::new(env!("CARGO_BIN_EXE_template-service"))
        .with_subscription(template_service::samples::subscription())
        .with_setting("FOLLOW_UP_URL", &format!("file:{}", file.display()))
        .start()
        .await;
    let id = Uuid::now_v7();
    let create = http_client().put(stack.service.url(&format!("/parcels/{id}")));
    stack.send(create.json(&json!({"reference": "A-1"}))).await;
    make_timeout_due::<FollowUpDue>(&stack.db, id)
        .await
        .unwrap();

    let places = eventually(WAIT_TIMEOUT, "the failure is reported", async || {
        let status = http_client().get(stack.service.admin_url("/health/status"));
        let status = status.send().await.unwrap().text().await.unwrap();
        let stored = sqlx::query_scalar("SELECT concat(max(last_error)) FROM parked_events");
        let stored: String = stored.fetch_one(&stack.db).await.unwrap();
        let places = [status, stored, stack.service.log()];
        let is_reported = |place: &String| place.contains("error sending request");
        if places.iter().all(is_reported) {
            Ok(places)
        } else {
            Err(places)
        }
    })
    .await;
    for place in places {
        assert!(!place.contains("hunter2"), "{place}");
    }

    let other_system = ThirdParty::start(|| json!({})).await;
    std::fs::write(&file, format!("{}\n", other_system.url())).unwrap();
    await_rows(&stack.db, "SELECT follow_up FROM parcels", &["accepted"]).await;
    other_system.assert_effects(id, 1);
}
// dev: end
