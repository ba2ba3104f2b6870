//! localstripe, a third party's imitation of Stripe, as a process on loopback.

use std::fs::File;
use std::path::Path;
use std::time::Duration;

use test_support::{
    Program, free_port, http_client, install_python_packages, new_log, reaped_command, wait_until,
};

const PACKAGE: &str = "localstripe==1.15.10";

/// Its own entry point listens on every interface, and shares its data with other instances through
/// a file in /tmp.
const SERVE: &str = "
import sys
from aiohttp import web
from localstripe.server import app, store
store.dump_to_disk = lambda: None
web.run_app(app, host='127.0.0.1', port=int(sys.argv[1]))";

const START_TIMEOUT: Duration = Duration::from_secs(60);

/// A running localstripe. It is killed on drop.
pub struct LocalStripe {
    url: String,
    _process: Program,
}

impl LocalStripe {
    /// Installs it from PyPI if needed, and starts it on a free port.
    pub async fn start() -> anyhow::Result<Self> {
        let packages = install_python_packages(&[PACKAGE]).await?;
        let port = free_port();
        let log = File::create(new_log("localstripe")?)?;
        let mut command = reaped_command(Path::new("python3"), "KILL");
        command
            .args(["-c", SERVE, &port.to_string()])
            .env("PYTHONPATH", packages)
            .stdout(log.try_clone()?)
            .stderr(log);
        let server = Self {
            url: format!("http://127.0.0.1:{port}"),
            _process: Program::spawn(command)?,
        };
        wait_until(START_TIMEOUT, "localstripe listens", async || {
            http_client().get(&server.url).send().await
        })
        .await?;
        Ok(server)
    }

    /// The base URL of its API.
    pub fn url(&self) -> &str {
        &self.url
    }

    /// Makes it send every event to `url`, signed with `secret`.
    pub async fn send_webhooks(&self, url: &str, secret: &str) -> anyhow::Result<()> {
        let request = http_client().post(format!("{}/_config/webhooks/test", self.url));
        request
            .json(&serde_json::json!({"url": url, "secret": secret}))
            .send()
            .await?
            .error_for_status()?;
        Ok(())
    }
}
