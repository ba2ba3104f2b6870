//! `outboxctl serve`, as a running program.

use std::process::Stdio;

use reqwest::{RequestBuilder, StatusCode};
use tokio::process::Child;

use crate::outboxctl::Ctl;
use crate::things::WAIT_TIMEOUT;
use crate::{eventually, free_port, http_client};

/// The password of the UI.
pub const TOKEN: &str = "sesame";
/// The options that enable repairs.
pub const WITH_CHANGES: [&str; 3] = ["--allow-changes", "--ui-token", TOKEN];

/// Stops on drop.
#[derive(Debug)]
pub struct UiServer {
    address: String,
    program: Child,
}

impl UiServer {
    /// Starts the web UI of one service, or of two if `ctl` has a peer.
    pub async fn start(ctl: &Ctl, options: &[&str]) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = ctl.command(&["serve"]).await;
        command.env(
            "UI_ADDR",
            if options.contains(&"--ui-allow-anonymous") {
                address.replace("127.0.0.1", "0.0.0.0")
            } else {
                address.clone()
            },
        );
        if let Some(peer) = ctl.peer_url() {
            // As docker-compose.yml does for any number of services.
            command
                .env_remove("PEER_DATABASE_URL")
                .env("DATABASE_URL_PEER", peer);
        }
        let program = command
            .args(options)
            .stderr(Stdio::piped())
            .spawn()
            .unwrap();
        let ui = Self { address, program };
        eventually(WAIT_TIMEOUT, "the web UI responds", async || {
            http_client().get(ui.url("/style.css")).send().await
        })
        .await;
        ui
    }

    /// The overview, with a login for a browser.
    pub fn login_url(&self) -> String {
        format!("http://bob:{TOKEN}@{}/flow", self.address)
    }

    /// The URL of a path.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// The body of a page, read with [`TOKEN`].
    pub async fn get(&self, path: &str) -> String {
        http_client()
            .get(self.url(path))
            .bearer_auth(TOKEN)
            .send()
            .await
            .unwrap()
            .text()
            .await
            .unwrap()
    }

    /// Waits until the page at `path` contains `text`, and returns the page.
    pub async fn await_text(&self, path: &str, text: &str) -> String {
        eventually(WAIT_TIMEOUT, text, async || {
            let page = self.get(path).await;
            if page.contains(text) {
                Ok(page)
            } else {
                Err(page)
            }
        })
        .await
    }

    /// Opens the preview of a repair, and returns the path that confirms it and shows its progress.
    pub async fn preview(&self, query: &str) -> String {
        const FORM: &str = r#"method="post" action=""#;
        let page = self.await_text(&format!("/change?{query}"), FORM).await;
        let (_, form) = page.split_once(FORM).unwrap();
        form.split_once('"').unwrap().0.to_owned()
    }

    /// Confirms a preview. `name` must be URL-encoded.
    pub fn confirm(&self, path: &str, name: &str) -> RequestBuilder {
        http_client()
            .post(self.url(path))
            .header("content-type", "application/x-www-form-urlencoded")
            .body(format!("name={name}"))
    }

    /// Stops the server and returns its standard error.
    pub async fn into_log(mut self) -> String {
        self.program.start_kill().unwrap();
        String::from_utf8(self.program.wait_with_output().await.unwrap().stderr).unwrap()
    }

    /// Sends a request, and returns the status of its response.
    pub async fn status(request: RequestBuilder) -> StatusCode {
        request.send().await.unwrap().status()
    }
}
