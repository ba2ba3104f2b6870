//! The web UI shows stored data as text, whatever it contains.

use serde_json::json;
use sqlx::PgPool;
use test_support::browser::Browser;
use test_support::outboxctl::Ctl;
use test_support::things::TestOutbox;
use test_support::ui_server::{UiServer, WITH_CHANGES};
use uuid::Uuid;

const HOSTILE: &str =
    "<script>hacked = 1</script><img src=x onerror='hacked = 1'>\u{202e}\u{1b}[2J\r\n";

#[tokio::test]
#[ignore = "needs Chromium"]
async fn hostile_content_is_shown_as_text() {
    let browser = Browser::start().await;
    let outbox = TestOutbox::new().await;
    let ctl = Ctl::of(&outbox).await;
    let (event, dead_letter) = hostile_rows(&outbox.db).await;
    let ui = UiServer::start(&ctl, &WITH_CHANGES).await;
    browser.open(ui.login_url()).await;

    let timeline = format!("/timeline?of={event}");
    let dead_letter = format!("/dead-letters/{dead_letter}");
    for path in [
        "/flow",
        "/events",
        &timeline,
        "/dead-letters",
        &dead_letter,
        "/events?state=<script>hacked=1</script>",
    ] {
        browser.open(ui.url(path)).await;
        browser.shows("<script>").await;
        let foreign = "return document.querySelectorAll('main script, main img').length + (window.hacked ?? 0)";
        assert_eq!(browser.run_script(foreign).await, json!(0), "{path}");
        let titles =
            "return [...document.querySelectorAll('[title]')].map((it) => it.title).join()";
        let text = browser.text().await + browser.run_script(titles).await.as_str().unwrap();
        assert!(!text.contains(['\u{202e}', '\u{1b}']), "{path}: {text:?}");
        assert!(
            text.len() < 100_000,
            "{path} shows a part of a huge payload"
        );
    }
    browser.close().await;
}

/// A failed event and a dead letter, with markup in every text and huge payloads.
async fn hostile_rows(db: &PgPool) -> (Uuid, Uuid) {
    let event = Uuid::now_v7();
    let dead_letter = Uuid::now_v7();
    let payload = json!({"text": HOSTILE, "huge": "x".repeat(3_000_000)});
    let insert_event =
        "INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type,
                                                   event_version, payload, headers)
                        VALUES ($1, $2, $1, 1, $2, 1, $3, jsonb_build_object('correlationid', $2))";
    sqlx::query(insert_event)
        .bind(event)
        .bind(HOSTILE)
        .bind(&payload)
        .execute(db)
        .await
        .unwrap();
    let insert_delivery =
        "INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                                                          created_at, failed_at, last_error)
                           VALUES ($1, $2, $1, 1, now(), now(), $2)";
    sqlx::query(insert_delivery)
        .bind(event)
        .bind(HOSTILE)
        .execute(db)
        .await
        .unwrap();
    let insert_dead_letter =
        "INSERT INTO dead_letters (dead_letter_id, consumer, subject, headers, payload, reason, event_type)
                         VALUES ($1, $2, $2, jsonb_build_object($2, $2), convert_to($3::text, 'UTF8'), $2, $2)";
    sqlx::query(insert_dead_letter)
        .bind(dead_letter)
        .bind(HOSTILE)
        .bind(payload.to_string())
        .execute(db)
        .await
        .unwrap();
    (event, dead_letter)
}
