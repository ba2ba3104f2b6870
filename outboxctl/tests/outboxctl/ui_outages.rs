//! What the web UI says if it cannot know, or is asked for a page that it does not have.

use async_nats::jetstream::consumer::pull;
use reqwest::StatusCode;
use test_support::browser::Browser;
use test_support::outboxctl::{Ctl, published_outbox};
use test_support::things::{TestOutbox, run};
use test_support::ui_server::UiServer;
use test_support::{Proxy, http_client};
use uuid::Uuid;

/// What a page may say only if every database has answered.
const CLAIMS: [&str; 5] = [
    "No problems",
    "0 behind",
    "No operator has",
    "No event matches",
    "Not found",
];

async fn shows_unknown(browser: &Browser) {
    browser.shows("unknown").await;
    let text = browser.text().await;
    assert!(!CLAIMS.iter().any(|claim| text.contains(claim)), "{text}");
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn no_page_claims_anything_about_a_database_that_hangs_or_is_down() {
    let browser = Browser::start().await;
    let (producer, ctl) = published_outbox(0).await;
    let stream = &producer.name.name;
    let consumer = pull::Config {
        durable_name: Some("ledger".into()),
        ..Default::default()
    };
    let broker = &producer.jetstream;
    broker
        .create_consumer_on_stream(consumer, stream)
        .await
        .unwrap();
    let subscriber = TestOutbox::new().await;
    let (url, proxy) = Proxy::of(&Ctl::of(&subscriber).await.url()).await.unwrap();
    let subscribe = format!(
        "DELETE FROM outbox_source;
         INSERT INTO inbox_subscriptions (consumer, stream) VALUES ('ledger', '{stream}')"
    );
    run(&subscriber.db, &subscribe).await;
    let ui = UiServer::start(&ctl.with_peer(&url), &[]).await;
    browser.open(ui.url("/flow")).await;
    browser.shows("No problems").await;
    browser.shows("0 behind").await;

    // The database still says its name, but the queries of the page wait.
    let mut lock = subscriber.db.begin().await.unwrap();
    let lock_table = sqlx::query("LOCK TABLE dead_letters");
    lock_table.execute(&mut *lock).await.unwrap();
    shows_unknown(&browser).await;
    browser.save_screenshot("flow-unknown").await;
    lock.rollback().await.unwrap();
    browser.shows("No problems").await;

    proxy.hold(true);
    let dead_letter = format!("/dead-letters/{}", Uuid::now_v7());
    for path in ["/flow", "/events", "/actions", &dead_letter] {
        browser.open(ui.url(path)).await;
        shows_unknown(&browser).await;
    }
    browser.close().await;
}

#[tokio::test]
async fn an_unknown_or_malformed_address_gets_a_page_with_the_navigation() {
    let (_outbox, ctl) = published_outbox(0).await;
    let ui = UiServer::start(&ctl, &[]).await;
    for (path, status, heading) in [
        ("/nothing", StatusCode::NOT_FOUND, "No such page"),
        ("/parked/42", StatusCode::BAD_REQUEST, "is malformed"),
        ("/timeline", StatusCode::BAD_REQUEST, "is malformed"),
    ] {
        let response = http_client().get(ui.url(path)).send().await.unwrap();
        assert_eq!(response.status(), status, "{path}");
        let page = response.text().await.unwrap();
        assert!(page.contains(heading) && page.contains("<nav"), "{page}");
    }
}
