//! PgBouncer in front of PostgreSQL.

use std::time::Duration;

use anyhow::Context;
use reqwest::Url;
use sqlx::{ConnectOptions, Connection, PgConnection};

use crate::find::Installed;
use crate::host::{chown_to_server, free_port, private_folder};
use crate::postgres::Postgres;
use crate::reaper::reaped_command;
use crate::server::Server;
use crate::wait::wait_until;

static INSTALLED: Installed = Installed { name: "pgbouncer", min_version: (1, 18), siblings: &[], search_roots: &[] };

const START_TIMEOUT: Duration = Duration::from_secs(30);

/// A PgBouncer with default settings except for its `pool_mode`. Stops on drop.
pub struct Pooler {
    port: u16,
    server: Server,
}

impl Pooler {
    /// Starts the installed PgBouncer for `postgres`.
    pub async fn start(postgres: &Postgres, pool_mode: &str) -> anyhow::Result<Self> {
        let program = INSTALLED.find().context("install the package `pgbouncer`")?;
        let database: Url = postgres.url("postgres").parse()?;
        let host = database.host_str().context("a host")?;
        let port = database.port().unwrap_or(5432);
        let folder = private_folder("pgbouncer")?;
        let own_port = free_port();
        let [config, users] = ["pgbouncer.ini", "users"].map(|name| folder.path().join(name));
        std::fs::write(&users, format!("{:?} {:?}\n", database.username(), database.password().unwrap_or_default()))?;
        let settings = format!(
            "[databases]\n* = host={host} port={port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {own_port}\n\
             unix_socket_dir =\nauth_type = trust\nauth_file = {}\npool_mode = {pool_mode}\n",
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
        let pooler = Self { port: own_port, server };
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
        url.set_port(Some(self.port)).ok().context("a URL with a port")?;
        Ok(url.into())
    }
}
