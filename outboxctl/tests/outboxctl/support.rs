//! What several tests share.

use test_support::eventually;
use test_support::things::WAIT_TIMEOUT;
use test_support::ui_server::UiServer;

/// What a page says in place of the data of a server that has been silent for a second or two.
const TIMEOUT_NOTICES: [&str; 3] = [
    "no response within",
    "the broker does not respond",
    "timed out after",
];

/// Returns the page at `path`. If a server was too slow for the page, this loads it again, as the
/// live updates do in a browser.
pub async fn load_page(ui: &UiServer, path: &str) -> String {
    eventually(WAIT_TIMEOUT, "all servers respond in time", async || {
        let page = ui.get(path).await;
        let has_timed_out = TIMEOUT_NOTICES.iter().any(|notice| page.contains(notice));
        if has_timed_out { Err(page) } else { Ok(page) }
    })
    .await
}
