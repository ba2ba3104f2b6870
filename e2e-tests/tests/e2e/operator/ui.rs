//! The web UI in a real browser.

use e2e_tests::Pair;
use test_support::browser::Browser;
use test_support::ui_server::UiServer;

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
