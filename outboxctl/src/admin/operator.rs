//! Administrative access to one service's database.

use std::time::Duration;

use outbox_core::StreamSpec;
use outbox_core::db::{check_migrations, interval, migrations, read_source, with_timeout};
use outbox_core::internal::shared::{Timestamp, UNSUPPORTED_POOLER, is_pooler_supported};
use sqlx::postgres::PgConnectOptions;
use sqlx::postgres::types::Oid;
use sqlx::{ConnectOptions, PgPool};
use time::OffsetDateTime;

use super::error::OperatorError;

const CONNECT_TIMEOUT: Duration = Duration::from_secs(5);

/// Whether a command only reports what it would change.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum DryRun {
    /// Report what would change, and change nothing.
    Yes,
    /// Make the changes.
    No,
}

/// An absolute or relative time.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum TimeBound {
    /// This time.
    At(OffsetDateTime),
    /// This long before now.
    Ago(Duration),
}

/// A connection pool, and the operator's name for the audit log.
#[derive(Debug, Clone)]
pub struct Operator {
    pub(crate) db: PgPool,
    pub(crate) name: String,
    pub(crate) setting: String,
}

impl Operator {
    /// `setting` is the variable that the database's URL came from, such as `DATABASE_URL`, and
    /// appears in error messages. `name` is the operator's name for the audit log.
    pub fn new(db: PgPool, setting: &str, name: &str) -> Self {
        Self {
            db,
            name: name.to_owned(),
            setting: setting.to_owned(),
        }
    }

    /// The name in the audit log.
    pub fn name(&self) -> &str {
        &self.name
    }

    /// The variable that the database's URL came from.
    pub fn setting(&self) -> &str {
        &self.setting
    }

    /// Replaces the operator's name.
    pub fn with_name(self, name: &str) -> Self {
        Self {
            name: name.to_owned(),
            ..self
        }
    }

    /// Checks that the database is reachable and has an outbox.
    pub async fn check(&self) -> Result<(), OperatorError> {
        let check = async {
            if !is_pooler_supported(&self.db).await? {
                return Err(OperatorError::Unsupported(UNSUPPORTED_POOLER.to_owned()));
            }
            check_migrations(&self.db, &migrations()).await?;
            let has_outbox: bool =
                sqlx::query_scalar("SELECT to_regclass('outbox_deliveries') IS NOT NULL")
                    .fetch_one(&self.db)
                    .await?;
            has_outbox.ok_or(OperatorError::NoOutbox)
        };
        let result = with_timeout(CONNECT_TIMEOUT, check).await;
        result.map_err(|error| self.context(error))
    }

    /// Adds this database's setting and address to a database error. A command may use several
    /// databases, and "connection refused" alone would not say which of them is down.
    pub fn context(&self, error: impl Into<OperatorError>) -> OperatorError {
        match error.into() {
            error @ (OperatorError::Database(_)
            | OperatorError::NoOutbox
            | OperatorError::Unsupported(_)
            | OperatorError::NoSource) => {
                let database = format!("{}: {}", self.setting, address(&self.db.connect_options()));
                OperatorError::NamedDatabase {
                    database,
                    reason: error.to_string(),
                }
            }
            error => error,
        }
    }

    /// Fails if `other` is the same service, even at another address.
    pub async fn differs_from(&self, other: &Self) -> Result<(), OperatorError> {
        let service = self.service().await?;
        // The name alone does not decide, because several outboxes may share a service name and
        // publish to different streams.
        if service != other.service().await?
            || read_source(&self.db).await? != read_source(&other.db).await?
        {
            return Ok(());
        }
        Err(OperatorError::SameService {
            one: self.setting.clone(),
            other: other.setting.clone(),
            service,
        })
    }

    /// Returns true if `other` has the same URL and the same outbox. Services may share a database,
    /// and their URLs then differ only in `search_path`, which sqlx leaves out when it writes a URL.
    pub(crate) async fn has_same_tables(&self, other: &Self) -> Result<bool, OperatorError> {
        let url = |operator: &Self| operator.db.connect_options().to_url_lossy();
        Ok(url(self) == url(other) && self.outbox_table().await? == other.outbox_table().await?)
    }

    /// Returns the OID of the table that this connection's `search_path` leads to.
    async fn outbox_table(&self) -> Result<Oid, OperatorError> {
        let oid =
            sqlx::query_scalar("SELECT 'outbox_deliveries'::regclass::oid").fetch_one(&self.db);
        oid.await.map_err(|error| self.context(error))
    }

    /// The stream that this database's service publishes to.
    pub async fn source(&self) -> Result<StreamSpec, OperatorError> {
        let source = read_source(&self.db)
            .await
            .map_err(|error| self.context(error))?;
        source.ok_or_else(|| self.context(OperatorError::NoSource))
    }

    /// Returns the name of the service. The name is stored with the service's stream, so a service
    /// that only consumes goes by the name of its first subscription.
    pub async fn service(&self) -> Result<String, OperatorError> {
        if let Some(stream) = read_source(&self.db)
            .await
            .map_err(|error| self.context(error))?
        {
            return Ok(stream.service().to_owned());
        }
        let first = consumed_streams(&self.db)
            .await
            .map_err(|error| self.context(error))?
            .into_iter()
            .next();
        first
            .map(|(durable, _)| durable)
            .ok_or_else(|| self.context(OperatorError::NoSource))
    }

    /// Turns `bound` into an absolute time. "Five minutes ago" is measured by the database's clock,
    /// because that clock wrote the times with which the result will be compared.
    pub async fn at(&self, bound: TimeBound) -> Result<OffsetDateTime, OperatorError> {
        match bound {
            TimeBound::At(time) => Ok(time),
            TimeBound::Ago(age) => {
                let Timestamp(time) = sqlx::query_scalar("SELECT now() - $1::interval")
                    .bind(interval(age))
                    .fetch_one(&self.db)
                    .await?;
                Ok(time)
            }
        }
    }
}

fn address(options: &PgConnectOptions) -> String {
    let database = options
        .get_database()
        .unwrap_or_else(|| options.get_username());
    match options.get_socket() {
        Some(socket) => format!("database {database} at {}", socket.display()),
        None => format!(
            "database {database} at {}:{}",
            options.get_host(),
            options.get_port()
        ),
    }
}

/// Reads what the service consumes: the names of its durable consumers, each with its stream.
pub(super) async fn consumed_streams(db: &PgPool) -> sqlx::Result<Vec<(String, String)>> {
    let sql = "SELECT DISTINCT consumer, stream FROM inbox_subscriptions ORDER BY consumer, stream";
    sqlx::query_as(sql).fetch_all(db).await
}
