//! The overview of the web UI, from an empty system to a drained backlog.

use test_support::eventually;
use test_support::outboxctl::Ctl;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, drain};
use test_support::ui_server::UiServer;
use uuid::Uuid;

async fn await_text(ui: &UiServer, text: &str) -> String {
    eventually(WAIT_TIMEOUT, text, async || {
        let page = ui.get("/flow").await;
        if page.contains(text) {
            Ok(page)
        } else {
            Err(page)
        }
    })
    .await
}

#[tokio::test]
async fn a_hint_gives_way_to_a_backlog_that_rises_and_drains() {
    let outbox = TestOutbox::new().await;
    let ui = UiServer::start(&Ctl::of(&outbox).await, &["--ui-hint", "run <this>"]).await;
    await_text(&ui, "run &lt;this&gt;").await;

    for _ in 0..3 {
        outbox.append(Uuid::now_v7(), 1).await;
    }
    await_text(&ui, "Now 3 events, peak 3").await;

    drain(&outbox.relay()).await;
    let page = await_text(&ui, "Now 0 events, peak 3").await;
    assert!(!page.contains("No events yet"), "{page}");
}
