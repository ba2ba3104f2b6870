//! `outboxctl serve`.

use std::net::SocketAddr;
use std::process::ExitCode;

use uuid::Uuid;

use super::progress::cancel_on_signal;
use crate::connection::ConnectionArgs;
use crate::error::Error;
use crate::output::log;
use crate::web::{Ui, sample_backlog};

/// Serve the web UI.
///
/// The UI shows the services whose databases are at DATABASE_URL, PEER_DATABASE_URL and all
/// DATABASE_URL_* variables.
#[derive(clap::Args)]
pub struct ServeArgs {
    /// Instead of serving, check the UI at UI_ADDR, and exit with 0 if the UI responds.
    #[arg(long)]
    health_check: bool,
    /// Address on which the web UI listens. Unless this is a loopback address, you must also set
    /// UI_TOKEN or UI_ALLOW_ANONYMOUS.
    #[arg(long, env, value_name = "ADDRESS", default_value = "127.0.0.1:8000")]
    ui_addr: SocketAddr,
    /// Host name under which browsers reach the UI. Set this if the UI is behind a proxy.
    #[arg(long, env, value_name = "NAME")]
    ui_name: Option<String>,
    /// Password that the UI requires for every request. You can log in with any user name.
    #[arg(long, env, hide_env_values = true, value_name = "TOKEN")]
    ui_token: Option<String>,
    /// Let anyone read the UI without UI_TOKEN, even if UI_ADDR is not a loopback address.
    #[arg(long, env)]
    ui_allow_anonymous: bool,
    /// Text that the UI shows until the first event exists, such as a command that places an order.
    #[arg(long, env, value_name = "TEXT")]
    ui_hint: Option<String>,
    /// Allow repairs from the UI. If UI_TOKEN is not set, outboxctl generates a password and prints
    /// it.
    #[arg(long)]
    allow_changes: bool,
}

impl ServeArgs {
    /// Starts even if no server is reachable, because that is when operators need it.
    pub async fn run(self, connection: &ConnectionArgs) -> Result<ExitCode, Error> {
        if self.health_check {
            return Ok(service_kit::check_health(self.ui_addr).await);
        }
        let mut token = self.ui_token.filter(|token| !token.is_empty());
        token
            .as_ref()
            .map(|token| service_kit::config::secret("UI_TOKEN", token))
            .transpose()?;
        if token.is_none() && self.allow_changes {
            log(format!(
                "log in with the password {}",
                token.insert(Uuid::new_v4().simple().to_string())
            ));
        }
        if token.is_none() && !self.ui_addr.ip().is_loopback() && !self.ui_allow_anonymous {
            return Err(Error::Usage(
                "UI_ADDR is not a loopback address: set UI_TOKEN, or UI_ALLOW_ANONYMOUS=true",
            ));
        }
        let ui = Ui::new(connection.all_databases()?, connection.broker().await?)
            .with_name(self.ui_name)
            .with_token(token)
            .with_hint(self.ui_hint)
            .allow_changes(self.allow_changes);
        let routes = ui
            .clone()
            .routes()
            .route("/health/status", axum::routing::get(async || "ready"));
        let listener = service_kit::bind("UI_ADDR", self.ui_addr).await?;
        log(format!(
            "the web UI is at http://{}",
            listener.local_addr().unwrap_or(self.ui_addr)
        ));
        tokio::select! {
            () = service_kit::serve(listener, routes, service_kit::Limits::default(), cancel_on_signal()) => {}
            () = sample_backlog(ui) => {}
        }
        Ok(ExitCode::SUCCESS)
    }
}
