//! The database of a program that carries out an operator's command, and does not serve.

use std::error::Error;
use std::fmt::Display;
use std::io::{Write, stderr, stdout};
use std::process::ExitCode;

use outbox_core::telemetry::error_chain;
use outbox_core::with_db_timeout;
use sqlx::postgres::PgPoolOptions;
use sqlx::{Connection, PgPool};

use crate::config::ServiceConfig;
use crate::db::connection::ConnectionSettings;
use crate::start::StartError;

/// The service's database, for a command of your own such as `order-service cancel`. It reads
/// `DATABASE_URL` exactly as the service does, even if the URL is in a file.
///
/// # Examples
///
/// ```
/// # use std::process::ExitCode;
/// # use service_kit::{Database, StartError, config::ServiceConfig};
/// async fn count(db: sqlx::PgPool) -> sqlx::Result<i64> {
///     sqlx::query_scalar("SELECT count(*) FROM orders").fetch_one(&db).await
/// }
///
/// # async fn start(config: &ServiceConfig) -> Result<ExitCode, StartError> {
/// Ok(Database::new(config, "order-service")?.run(count).await)
/// # }
/// ```
#[derive(Debug)]
pub struct Database {
    settings: ConnectionSettings,
    application: String,
}

impl Database {
    /// Reads the settings. PostgreSQL lists the command's connections under `application`.
    ///
    /// # Errors
    /// `DATABASE_URL` is not valid.
    pub fn new(config: &ServiceConfig, application: &str) -> Result<Self, StartError> {
        let url = &config.database.database_url;
        Ok(Self {
            settings: ConnectionSettings::new("DATABASE_URL", url, application)?,
            application: application.to_owned(),
        })
    }

    /// Returns a pool whose sessions have the service's timeouts and isolation level.
    ///
    /// # Errors
    /// The server cannot be reached, or refuses the login.
    pub async fn connect(self) -> sqlx::Result<PgPool> {
        // A single connection fails at once and says why, whereas a pool would only time out.
        self.settings.connect().await?.close().await?;
        Ok(self.settings.pool(PgPoolOptions::new()))
    }

    /// Connects, and runs `command` within the time limit of [`with_db_timeout`]. Prints its result and
    /// returns the exit code 0, or prints its error to standard error and returns 1.
    pub async fn run<T: Display, E: Error + From<sqlx::Error> + 'static>(
        self,
        command: impl AsyncFnOnce(PgPool) -> Result<T, E>,
    ) -> ExitCode {
        let application = self.application.clone();
        // The exit code tells the outcome even if the text cannot be written, as to a closed pipe.
        match with_db_timeout(async { command(self.connect().await?).await }).await {
            Ok(outcome) => {
                let _ = writeln!(stdout(), "{outcome}");
                ExitCode::SUCCESS
            }
            Err(error) => {
                let _ = writeln!(stderr(), "{application}: {}", error_chain(&error));
                ExitCode::FAILURE
            }
        }
    }
}

#[tokio::test]
async fn no_debug_form_shows_a_password() {
    #[derive(Debug, clap::Parser)]
    struct Config {
        #[command(flatten)]
        service: ServiceConfig,
    }
    let config = <Config as clap::Parser>::parse_from([
        "service",
        "--database-url=postgres://user:hunter2@127.0.0.1:1/db",
        "--replication-url=postgres://user:hunter2@127.0.0.1:1/db",
        "--nats-url=nats://user:hunter2@127.0.0.1:1",
    ]);
    let service = &config.service;
    let database = Database::new(service, "test").unwrap();
    let broker = service.broker.connect("test").await.unwrap();
    let args = (&service.database, &service.relaying, &service.broker);

    let text = format!("{config:?} {args:?} {database:?} {broker:?}");

    assert!(!text.contains("hunter2"), "{text}");
}
