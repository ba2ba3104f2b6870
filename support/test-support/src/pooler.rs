//! PgBouncer in front of PostgreSQL.

use std::time::Duration;

use anyhow::Context;
use reqwest::Url;
use sqlx::{ConnectOptions, Connection, PgConnection};

use crate::download::Download;
use crate::find::Installed;
use crate::host::{chown_to_server, free_port, private_folder};
use crate::reaper::reaped_command;
use crate::server::Server;
use crate::wait::wait_until;

/// 1.21 is the first that pools prepared statements.
static INSTALLED: Installed = Installed {
    name: "pgbouncer",
    min_version: (1, 21),
    siblings: &[],
    search_roots: &[],
};
static DOWNLOAD: Download = Download {
    folder: "pgbouncer",
    script: include_str!("../download/pgbouncer.sh"),
};

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A PgBouncer. Stops on drop.
#[derive(Debug)]
pub struct Pooler {
    port: u16,
    server: Server,
}

impl Pooler {
    /// Starts a PgBouncer in transaction mode, for the server and the role of the URL `database`.
    pub async fn start(database: &str) -> anyhow::Result<Self> {
        Self::start_with(database, "").await
    }

    /// Like [`start`](Self::start), with further lines for `pgbouncer.ini`.
    pub async fn start_with(database: &str, more_settings: &str) -> anyhow::Result<Self> {
        let program = match INSTALLED.find() {
            Ok(program) => program,
            Err(_) => DOWNLOAD.fetch(&INSTALLED).await?,
        };
        let database: Url = database.parse()?;
        let host = database.host_str().context("a host")?;
        let port = database.port().unwrap_or(5432);
        let folder = private_folder("pgbouncer")?;
        let own_port = free_port();
        let [config, users] = ["pgbouncer.ini", "users"].map(|name| folder.path().join(name));
        std::fs::write(
            &users,
            format!(
                "{:?} {:?}\n",
                database.username(),
                database.password().unwrap_or_default()
            ),
        )?;
        let settings = format!(
            "[databases]\n* = host={host} port={port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {own_port}\n\
             unix_socket_dir =\nauth_type = trust\nauth_file = {}\npool_mode = transaction\n\
             max_prepared_statements = 200\nserver_login_retry = 1\n{more_settings}\n",
            users.display()
        );
        std::fs::write(&config, settings)?;
        for file in [&config, &users] {
            chown_to_server(file)?;
        }
        let server = Server::run(folder, move || {
            let mut command = reaped_command(&program, "KILL");
            command.arg(&config);
            command
        })?;
        let pooler = Self {
            port: own_port,
            server,
        };
        let url = pooler.url_for(database.as_str())?;
        let ready = wait_until(START_TIMEOUT, "PgBouncer responds", async || {
            let options: sqlx::postgres::PgConnectOptions = url.parse()?;
            let connection: PgConnection = options.extra_float_digits(None).connect().await?;
            connection.close().await
        });
        pooler.server.wait_until(ready).await?;
        Ok(pooler)
    }

    /// Rewrites a database URL to use this pooler.
    pub fn url_for(&self, database: &str) -> anyhow::Result<String> {
        let mut url: Url = database.parse()?;
        url.set_port(Some(self.port))
            .ok()
            .context("a URL with a port")?;
        Ok(url.into())
    }
}
