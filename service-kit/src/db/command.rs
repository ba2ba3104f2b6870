//! The database of a program that carries out an operator's command, and does not serve.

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
/// # async fn example(config: &service_kit::config::ServiceConfig) -> Result<(), outbox_core::BoxError> {
/// let database = service_kit::Database::new(config, "order-service")?;
/// let outbox = outbox_core::Outbox::new(database.connect().await?);
/// # Ok(())
/// # }
/// ```
#[derive(Debug)]
pub struct Database(ConnectionSettings);

impl Database {
    /// Reads the settings. PostgreSQL lists the command's connections under `application`.
    ///
    /// # Errors
    /// `DATABASE_URL` is not valid.
    pub fn new(config: &ServiceConfig, application: &str) -> Result<Self, StartError> {
        let url = &config.database.database_url;
        ConnectionSettings::new("DATABASE_URL", url, application).map(Self)
    }

    /// Returns a pool whose sessions have the service's timeouts and isolation level.
    ///
    /// # Errors
    /// The server cannot be reached, or refuses the login.
    pub async fn connect(self) -> sqlx::Result<PgPool> {
        // A single connection fails at once and says why, whereas a pool would only time out.
        self.0.connect().await?.close().await?;
        Ok(self.0.pool(PgPoolOptions::new()))
    }
}
