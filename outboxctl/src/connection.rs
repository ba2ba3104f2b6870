//! Connection settings.

use std::collections::BTreeMap;
use std::time::Duration;

use outbox_core::Broker;
use service_kit::config::BrokerArgs;
use service_kit::{ConnectionSettings, StartError};
use sqlx::postgres::PgPoolOptions;

use crate::admin::Operator;
use crate::error::Error;

const NO_DATABASE: Error = Error::Usage("neither DATABASE_URL nor --database-url is set");

#[derive(clap::Args)]
pub struct ConnectionArgs {
    /// PostgreSQL URL of the service that you want to inspect or repair.
    #[arg(long, env, global = true, hide_env_values = true)]
    database_url: Option<String>,
    /// PostgreSQL URL of a second service, for commands that look at both a producer and a
    /// subscriber.
    #[arg(long, env, global = true, hide_env_values = true)]
    peer_database_url: Option<String>,
    /// The name under which your changes are recorded in the audit log [default: your user name].
    #[arg(long, env, global = true)]
    operator: Option<String>,
    #[command(flatten)]
    broker: BrokerArgs,
}

/// No method waits for a server, so an invalid setting is reported even during an outage.
impl ConnectionArgs {
    pub async fn broker(&self) -> Result<Broker, Error> {
        Ok(self.broker.connect("outboxctl").await?)
    }

    pub fn database(&self) -> Result<Operator, Error> {
        self.connect(
            "DATABASE_URL",
            self.database_url.as_ref().ok_or(NO_DATABASE)?,
        )
    }

    pub fn peer(&self) -> Result<Option<Operator>, Error> {
        self.peer_database_url
            .as_ref()
            .map(|url| self.connect("PEER_DATABASE_URL", url))
            .transpose()
    }

    /// Both databases, and those of all `DATABASE_URL_*` variables. These variables may list every
    /// service, so one that repeats either of the two URLs is skipped.
    pub fn all_databases(&self) -> Result<Vec<Operator>, Error> {
        let mut databases = Vec::from_iter(
            self.database_url
                .is_some()
                .then(|| self.database())
                .transpose()?,
        );
        databases.extend(self.peer()?);
        for (name, url) in BTreeMap::from_iter(std::env::vars_os()) {
            if let Some(name) = name
                .to_str()
                .filter(|name| name.starts_with("DATABASE_URL_") && !url.is_empty())
            {
                let url = url.to_string_lossy();
                let named = [
                    self.database_url.as_deref(),
                    self.peer_database_url.as_deref(),
                ];
                if !named.contains(&Some(&url)) {
                    databases.push(self.connect(name, &url)?);
                }
            }
        }
        if databases.is_empty() {
            Err(NO_DATABASE)
        } else {
            Ok(databases)
        }
    }

    fn connect(&self, setting: &str, url: &str) -> Result<Operator, Error> {
        let users = ["SUDO_USER", "USER", "LOGNAME"].map(|name| std::env::var(name).ok());
        // A blank name counts as none, because the audit log would then not say who has acted.
        let name = std::iter::once(&self.operator)
            .chain(&users)
            .filter_map(|name| name.as_deref().map(str::trim))
            .find(|name| !name.is_empty());
        Ok(connect(setting, url, name.unwrap_or("unknown"))?)
    }
}

/// Connects to the database at `url` when it is first needed. `setting` names the URL in errors,
/// and `name` is the name in the audit log.
pub fn connect(setting: &str, url: &str, name: &str) -> Result<Operator, StartError> {
    // A query over all retained events takes minutes.
    let settings = ConnectionSettings::new(setting, url, "outboxctl")?
        .with([("statement_timeout", "15min"), ("work_mem", "64MB")])
        // Most filters are optional, so no plan fits all parameters.
        .with([("plan_cache_mode", "force_custom_plan")])
        .with([("random_page_cost", "1.1"), ("jit", "off")]);
    // A migration can invalidate the prepared statements of a web UI that runs for weeks. Turning
    // the cache off is no way out: sqlx then uses the unnamed statement, which a pooler loses.
    let pool = PgPoolOptions::new()
        .max_connections(4)
        .max_lifetime(Duration::from_secs(30))
        .acquire_timeout(Duration::from_secs(5));
    Ok(Operator::new(settings.pool(pool), setting, name))
}
