//! The live updates of the web UI, in a real browser.

use axum::Router;
use axum::http::StatusCode;
use test_support::browser::Browser;
use test_support::outboxctl::published_outbox;
use test_support::things::{WAIT_TIMEOUT, run};
use test_support::ui_server::UiServer;
use test_support::{FakeServer, Proxy, eventually};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_new_event_changes_neither_a_selected_id_nor_a_link_under_the_pointer() {
    let browser = Browser::start().await;
    let (outbox, ctl) = published_outbox(1).await;
    let ui = UiServer::start(&ctl, &[]).await;
    browser.open(ui.url("/events")).await;
    let first_link = "return document.querySelector('td a').href";
    let select = "getSelection().selectAllChildren(document.querySelector('td a'))";

    for is_selected in [true, false] {
        if is_selected {
            browser.run_script(select).await;
        } else {
            browser.click_on("th").await;
        }
        let link = browser.run_script(first_link).await;

        let event = outbox.append(Uuid::now_v7(), 1).await;
        let has_arrived = format!("return pending?.includes('{event}')");
        eventually(
            WAIT_TIMEOUT,
            "the browser holds the event back",
            async || {
                assert_eq!(browser.run_script(first_link).await, link);
                let has_arrived = browser.run_script(&has_arrived).await == true;
                has_arrived.ok_or("not yet")
            },
        )
        .await;
        browser.shows("Updates are paused").await;
        assert_eq!(browser.run_script(first_link).await, link);

        // This click ends the selection, and moves the pointer away.
        browser.click_on("h1").await;
        browser.finds(&format!("td a[href*='{event}']")).await;
        browser.finds("#paused[hidden]").await;
    }
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_page_reconnects_after_a_proxy_has_responded_with_502() {
    let browser = Browser::start().await;
    let (outbox, ctl) = published_outbox(1).await;
    let ui = UiServer::start(&ctl, &[]).await;
    let direct = reqwest::Url::parse(&ui.url("/events")).unwrap();
    let (url, proxy) = Proxy::of(direct.as_str()).await.unwrap();
    browser.open(url).await;
    let has_refused = CancellationToken::new();
    let refusal = has_refused.clone();
    let refuse = axum::routing::get(async move || {
        refusal.cancel();
        StatusCode::BAD_GATEWAY
    });
    let router = Router::new().route("/events", refuse);
    let bad_gateway = FakeServer::start(|listener| axum::serve(listener, router)).unwrap();

    proxy.redirect(bad_gateway.address().port());
    timeout(WAIT_TIMEOUT, has_refused.cancelled())
        .await
        .unwrap();
    browser.shows("has lost contact").await;
    proxy.redirect(direct.port().unwrap());

    let event = outbox.append(Uuid::now_v7(), 1).await;
    browser.finds(&format!("td a[href*='{event}']")).await;
    browser.finds("#connection[hidden]").await;
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_page_says_that_its_connection_hangs_and_shows_an_outage_despite_a_selection() {
    let browser = Browser::start().await;
    let (outbox, ctl) = published_outbox(1).await;
    let ui = UiServer::start(&ctl, &[]).await;
    let (url, proxy) = Proxy::of(&ui.url("/flow")).await.unwrap();
    browser.open(url).await;
    browser.shows("No problems").await;
    let select = "getSelection().selectAllChildren(document.querySelector('nav a'))";
    browser.run_script(select).await;

    proxy.hold(true);
    browser.shows("has lost contact").await;
    browser.save_screenshot("lost-contact").await;
    run(&outbox.db, "ALTER TABLE outbox_deliveries RENAME TO gone").await;
    proxy.hold(false);

    browser.shows("Action required").await;
    browser.finds("#connection[hidden]").await;
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn an_update_keeps_the_focus_on_its_row_and_the_text_in_the_filter() {
    let browser = Browser::start().await;
    let (outbox, ctl) = published_outbox(1).await;
    let ui = UiServer::start(&ctl, &[]).await;
    browser.open(ui.url("/events")).await;
    browser.finds("td a").await;
    browser.write("error", "half a thou").await;
    let focus = "document.querySelector('td a').focus(); return document.activeElement.href";
    let link = browser.run_script(focus).await;

    let event = outbox.append(Uuid::now_v7(), 1).await;
    browser.finds(&format!("td a[href*='{event}']")).await;
    let focused = "return document.activeElement.href";
    assert_eq!(browser.run_script(focused).await, link);

    // An alert appears above the filter.
    run(&outbox.db, "ALTER TABLE outbox_deliveries RENAME TO gone").await;
    browser.finds("[role=alert]").await;
    let typed = "return document.querySelector('[name=error]').value";
    assert_eq!(browser.run_script(typed).await, "half a thou");
    browser.close().await;
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_long_error_does_not_break_the_words_of_other_columns() {
    let browser = Browser::start().await;
    let (outbox, ctl) = published_outbox(1).await;
    let add_error = "UPDATE outbox_deliveries SET last_error = repeat('the broker refused ', 50)";
    run(&outbox.db, add_error).await;
    let ui = UiServer::start(&ctl, &[]).await;
    browser.emulate(1280, "light").await;
    browser.open(ui.url("/events")).await;
    browser.shows("ThingHappened").await;

    let lines = "const range = new Range();
                 range.selectNodeContents(document.querySelector('td[data-name=Type] div'));
                 return range.getClientRects().length";
    assert_eq!(browser.run_script(lines).await, 1);
    assert!(!browser.is_too_wide().await);
    browser.save_screenshot("events-long-error").await;
    browser.close().await;
}
