//! A PgBouncer before a PostgreSQL server.

use std::time::Duration;

use anyhow::Context;
use reqwest::Url;
use sqlx::{ConnectOptions, Connection, PgConnection};

use crate::find::Installed;
use crate::keeper::watched;
use crate::place::{free_port, give_to_server, private_folder};
use crate::postgres::Postgres;
use crate::server::Server;
use crate::wait::wait_until;

static INSTALLED: Installed = Installed { name: "pgbouncer", oldest: (1, 18), companions: &[], elsewhere: &[] };

const ANSWERS_WITHIN: Duration = Duration::from_secs(30);

/// A PgBouncer with default settings except for its `pool_mode`. It is gone when this is dropped.
pub struct Pooler {
    port: u16,
    server: Server,
}

impl Pooler {
    /// Starts the machine's PgBouncer before `postgres`.
    pub async fn start(postgres: &Postgres, pool_mode: &str) -> anyhow::Result<Self> {
        let program = INSTALLED.find().context("install the package `pgbouncer`")?;
        let database: Url = postgres.url("postgres").parse()?;
        let (host, port) = (database.host_str().context("a host")?, database.port().unwrap_or(5432));
        let (folder, own_port) = (private_folder("pgbouncer")?, free_port());
        let [config, users] = ["pgbouncer.ini", "users"].map(|name| folder.path().join(name));
        std::fs::write(&users, format!("{:?} {:?}\n", database.username(), database.password().unwrap_or_default()))?;
        let settings = format!(
            "[databases]\n* = host={host} port={port}\n[pgbouncer]\nlisten_addr = 127.0.0.1\nlisten_port = {own_port}\n\
             unix_socket_dir =\nauth_type = trust\nauth_file = {}\npool_mode = {pool_mode}\n",
            users.display()
        );
        std::fs::write(&config, settings)?;
        for file in [&config, &users] {
            give_to_server(file)?;
        }
        let server = Server::run(folder, move || {
            let mut command = watched(&program, "KILL");
            command.arg(&config);
            command
        })?;
        let pooler = Self { port: own_port, server };
        let url = pooler.way_to(database.as_str())?;
        let answers = wait_until(ANSWERS_WITHIN, "PgBouncer answers", async || {
            let options: sqlx::postgres::PgConnectOptions = url.parse()?;
            let connection: PgConnection = options.extra_float_digits(None).connect().await?;
            connection.close().await
        });
        pooler.server.wait_until(answers).await?;
        Ok(pooler)
    }

    /// The URL of a database of the server behind it, through this pooler.
    pub fn way_to(&self, database: &str) -> anyhow::Result<String> {
        let mut url: Url = database.parse()?;
        url.set_port(Some(self.port)).ok().context("a URL with a port")?;
        Ok(url.into())
    }
}
