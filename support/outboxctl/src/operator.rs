//! The operator: one service's database, and the name that goes on record.

use std::time::Duration;

use outbox_core::{StreamSpec, interval, timeout_error};
use service_kit::ConnectionSettings;
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{Connection, PgPool};
use time::OffsetDateTime;
use tokio::time::timeout;

use crate::error::{OperatorError, SettingError};

/// How long the database may take to accept a connection.
const CONNECTS_WITHIN: Duration = Duration::from_secs(5);

/// A session keeps a little memory for each statement that it ran.
const SESSION_LIFE: Duration = Duration::from_secs(300);

/// Whether a command only reports what it would change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DryRun {
    /// Report what would change, and change nothing.
    Yes,
    /// Change it.
    No,
}

/// A point in time, as an operator writes it.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Moment {
    /// This time.
    At(OffsetDateTime),
    /// This long before now.
    Ago(Duration),
}

/// A person who inspects or repairs the database of one service.
#[derive(Debug, Clone)]
pub struct Operator {
    pub(crate) db: PgPool,
    pub(crate) who: String,
    setting: String,
    sessions: ConnectionSettings,
}

impl Operator {
    /// Connects to the database at `url` when it is first needed. `setting` is the name of the URL in error
    /// messages, and `who` is the name on record.
    ///
    /// # Errors
    /// [`SettingError`] if the URL cannot be parsed.
    pub fn connect(setting: &str, url: &str, who: &str) -> Result<Self, SettingError> {
        let sessions =
            ConnectionSettings::new(setting, url, "outboxctl").map_err(|error| SettingError(error.to_string()))?;
        // A query over all retained events takes minutes.
        let sessions = sessions.with([("statement_timeout", "15min"), ("work_mem", "64MB")]).without_kept_plans();
        let pool = PgPoolOptions::new().max_connections(4).acquire_timeout(CONNECTS_WITHIN).max_lifetime(SESSION_LIFE);
        Ok(Self { db: sessions.clone().pool(pool), who: who.to_owned(), setting: setting.to_owned(), sessions })
    }

    /// The same for another person on record.
    pub(crate) fn named(self, who: &str) -> Self {
        Self { who: who.to_owned(), ..self }
    }

    /// Makes sure that the database answers and has an outbox.
    pub async fn check(&self) -> Result<(), OperatorError> {
        let asking = async {
            // Not through the pool, which reports every failure to connect as a timeout.
            let mut connection = self.sessions.begin().await?;
            let has_outbox: bool = sqlx::query_scalar(HAS_OUTBOX).fetch_one(&mut connection).await?;
            connection.close().await?;
            Ok(has_outbox)
        };
        match timeout(CONNECTS_WITHIN, asking).await.unwrap_or_else(|_elapsed| Err(timeout_error())) {
            Ok(true) => Ok(()),
            Ok(false) => Err(self.name(OperatorError::NoOutbox)),
            Err(error) => Err(self.name(error)),
        }
    }

    /// Adds to an error of a database that it is this one.
    pub fn name(&self, error: impl Into<OperatorError>) -> OperatorError {
        match error.into() {
            error @ (OperatorError::Database(_) | OperatorError::NoOutbox | OperatorError::NoSource) => {
                let database = format!("{}: {}", self.setting, place(self.sessions.options()));
                OperatorError::NamedDatabase { database, reason: error.to_string() }
            }
            error => error,
        }
    }

    /// Makes sure that `other` leads to another service. Two different addresses may lead to one.
    ///
    /// # Errors
    /// [`OperatorError::SameService`], and the errors of [`Operator::source`].
    pub async fn differs_from(&self, other: &Self) -> Result<(), OperatorError> {
        let (source, others) = (self.source().await?, other.source().await?);
        if source != others {
            return Ok(());
        }
        let service = source.service().to_owned();
        Err(OperatorError::SameService { one: self.setting.clone(), other: other.setting.clone(), service })
    }

    /// The stream that this database's service publishes to.
    ///
    /// # Errors
    /// [`OperatorError::NoSource`] if the service has never started on this database.
    pub async fn source(&self) -> Result<StreamSpec, OperatorError> {
        let source = outbox_core::source(&self.db).await.map_err(|error| self.name(error))?;
        source.ok_or_else(|| self.name(OperatorError::NoSource))
    }

    /// The time of `moment` by the database's clock.
    pub async fn at(&self, moment: Moment) -> Result<OffsetDateTime, OperatorError> {
        match moment {
            Moment::At(time) => Ok(time),
            Moment::Ago(age) => {
                let query = sqlx::query_scalar("SELECT now() - $1::interval").bind(interval(age));
                Ok(query.fetch_one(&self.db).await?)
            }
        }
    }
}

const HAS_OUTBOX: &str = "SELECT to_regclass('outbox_events') IS NOT NULL";

/// A database as people name it.
fn place(options: &PgConnectOptions) -> String {
    let database = options.get_database().unwrap_or_else(|| options.get_username());
    match options.get_socket() {
        Some(socket) => format!("database {database} at {}", socket.display()),
        None => format!("database {database} at {}:{}", options.get_host(), options.get_port()),
    }
}
