//! The overview of the web UI, from an empty system to a drained backlog.

use test_support::outboxctl::Ctl;
use test_support::things::{TestOutbox, drain};
use test_support::ui_server::UiServer;
use uuid::Uuid;

#[tokio::test]
async fn a_hint_gives_way_to_a_backlog_that_rises_and_drains() {
    let outbox = TestOutbox::new().await;
    let ui = UiServer::start(&Ctl::of(&outbox).await, &["--ui-hint", "run <this>"]).await;
    ui.await_text("/flow", "run &lt;this&gt;").await;

    for _ in 0..3 {
        outbox.append(Uuid::now_v7(), 1).await;
    }
    ui.await_text("/flow", "Now 3 events, peak 3").await;

    drain(&outbox.relay()).await;
    let page = ui.await_text("/flow", "Now 0 events, peak 3").await;
    assert!(!page.contains("No events yet"), "{page}");
}
