//! The web UI of the running pair.

use e2e_tests::{MockGateway, Pair, Reply};
use test_support::await_rows;
use test_support::browser::Browser;
use test_support::sql::query_value;
use test_support::things::run;
use test_support::ui_server::{TOKEN, UiServer, WITH_CHANGES};

use crate::payments::money::pair;
use crate::support::orders::paid;
use crate::support::outboxctl::orders_ctl;

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_ui_shows_every_step_of_an_order_and_fits_any_screen() {
    let browser = Browser::start().await;
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    let ui = UiServer::start(&orders_ctl(&pair), &[]).await;

    browser.open(ui.url("/")).await;
    browser.shows("No problems").await;
    browser.open(ui.url(&format!("/timeline?of={order}"))).await;
    for step in [
        "committed OrderCreated",
        "stored OrderCreated",
        "took the money",
        "applied PaymentCaptured",
        "published OrderPaid",
        "ignored OrderPaid",
    ] {
        browser.shows(step).await;
    }
    pair.cancel(order).await;
    browser.shows("returned the money").await;

    let timeline = format!("/timeline?of={order}");
    for (width, scheme) in [(360, "dark"), (1600, "light")] {
        for path in ["/flow", "/events", &*timeline, "/dead-letters", "/actions"] {
            browser.emulate(width, scheme).await;
            browser.open(ui.url(path)).await;
            assert!(
                !browser.is_too_wide().await,
                "{path} is wider than {width} pixels"
            );
            browser
                .save_screenshot(&format!(
                    "{}-{width}",
                    path.split(['/', '?']).nth(1).unwrap_or_default()
                ))
                .await;
        }
    }
    browser.close().await;
}

#[tokio::test]
async fn the_timeline_flow_and_a_retry_name_the_pause_that_the_gateway_has_asked_for() {
    let gateway = MockGateway::start(|_| Reply::RetryAfter(3_000)).await;
    let pair = pair(&gateway).start().await;
    let db = &pair.payments_db;
    let reasons = "SELECT reason FROM parked_events ORDER BY 1";
    pair.place(100, "EUR").await;
    await_rows(db, reasons, &["retry"]).await;
    let later = pair.place(100, "EUR").await.id;
    await_rows(db, reasons, &["ready", "retry"]).await;
    let end =
        "SELECT to_char(max(next_attempt_at) AT TIME ZONE 'UTC', 'YYYY-MM-DD') FROM parked_events";
    let day: String = query_value(db, end).await;
    let pause = format!("payment-service pauses its calls for OrderCreated until {day}");
    let ui = UiServer::start(&orders_ctl(&pair), &WITH_CHANGES).await;

    let timeline = format!("/timeline?of={later}");
    let page = ui.await_text(&timeline, &pause).await;
    assert!(!page.contains(": ready"), "{page}");

    let retry = ui
        .preview("service=payment-service&repair=retry-parked")
        .await;
    UiServer::status(ui.confirm(&retry, "alice").bearer_auth(TOKEN)).await;
    let page = ui.await_text(&retry, "Retried 2 of 2").await;
    assert!(
        page.contains("must wait") && !page.contains("Done"),
        "{page}"
    );

    let time_passes = "UPDATE parked_events
        SET next_attempt_at = now() - interval '30 s', scheduled_at = now() - interval '30 s'";
    run(db, time_passes).await;
    let page = ui.await_text("/flow", &pause).await;
    assert!(!page.contains("no consumer takes them"), "{page}");
    ui.await_text(&timeline, &pause).await;
}
