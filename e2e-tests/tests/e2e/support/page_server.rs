//! `outboxctl serve`, as a running program.

use std::process::Stdio;

use reqwest::{RequestBuilder, StatusCode};
use test_support::{eventually, free_port, http_client};
use tokio::process::Child;

use super::SOON;
use super::outboxctl::Ctl;

/// The page. It ends when this is dropped.
pub struct PageServer {
    address: String,
    _program: Child,
}

impl PageServer {
    /// Starts the page of one service, or of two if `ctl` has a peer.
    pub async fn start(ctl: &Ctl, options: &[&str]) -> Self {
        let address = format!("127.0.0.1:{}", free_port());
        let mut command = ctl.command(&["serve", "--page-addr", &address]).await;
        if let Some(peer) = ctl.peer_url() {
            // As docker-compose.yml does for any number of services.
            command.env_remove("PEER_DATABASE_URL").env("DATABASE_URL_PEER", peer);
        }
        let program = command.args(options).stderr(Stdio::null()).spawn().unwrap();
        let page = Self { address, _program: program };
        eventually(SOON, "the page answers", async || http_client().get(page.url("/style.css")).send().await).await;
        page
    }

    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.address)
    }

    /// The status of an answer.
    pub async fn status(request: RequestBuilder) -> StatusCode {
        request.send().await.unwrap().status()
    }
}
