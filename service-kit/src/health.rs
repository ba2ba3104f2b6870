//! Readiness components, and the `health` command for containers without curl.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use outbox_core::telemetry::error_chain;
use reqwest::Client;

use crate::start::failure;

pub const START: &str = "start";
pub const STOP: &str = "stop";
pub const PROBE: &str = "readiness probe";
pub const REQUESTS: &str = "requests";
pub const CONNECTIONS: &str = "connections for requests";
pub const SIGNING_KEYS: &str = "signing keys";

/// The health component for settings that do not fit your service's data. While you let it fail, with
/// `state.health.fail(WRONG_SETTINGS, reason)`, the instance is unready, so a rollout halts.
pub const WRONG_SETTINGS: &str = "settings";

const TIMEOUT: Duration = Duration::from_secs(4);

/// Requests `/health/status` from an admin listener. Unless it is healthy, prints the reasons and
/// returns exit code 1.
pub async fn check_health(admin_addr: SocketAddr) -> ExitCode {
    let request = async {
        let client = Client::builder()
            .no_proxy()
            .tls_certs_only([])
            .timeout(TIMEOUT)
            .build()?;
        let response = client
            .get(format!("http://{admin_addr}/health/status"))
            .send()
            .await?;
        reqwest::Result::Ok((response.status(), response.text().await?))
    };
    match request.await {
        Ok((status, _)) if status.is_success() => ExitCode::SUCCESS,
        Ok((_, reasons)) => failure(&reasons),
        Err(error) => failure(&error_chain(&error)),
    }
}
