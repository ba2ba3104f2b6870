//! The checks that a database must pass before the library uses it.

use sqlx::PgPool;
use sqlx::migrate::MigrateError;

use crate::config::ConfigError;
use crate::db::pooler;
use crate::db::read_source;
use crate::event::StreamSpec;

/// Why the library cannot start, or cannot go on.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SetupError {
    /// The guarantees cannot hold on this database. A retry does not help.
    #[error("{0}")]
    Unsupported(String),
    /// The settings are invalid.
    #[error(transparent)]
    Config(#[from] ConfigError),
    /// A migration failed.
    #[error(transparent)]
    Migrate(#[from] MigrateError),
    /// This migration has not run yet.
    #[error("the migration {0} has not run")]
    NotMigrated(String),
    /// The outbox does not name its stream.
    #[error(
        "no service has started with this database yet; without one, run: outbox-relay migrate --stream NAME"
    )]
    NoSource,
    /// The database is unreachable, or a statement failed.
    #[error("cannot use the database")]
    Database(#[from] sqlx::Error),
    /// This task of the [`Runtime`](crate::Runtime) has ended before the shutdown, so the runtime has
    /// stopped its other tasks too.
    #[error("the task {0} has ended before the shutdown")]
    TaskEnded(&'static str),
}

/// Checks that the service that owns `stream` can use this database. It writes nothing.
pub async fn preflight(db: &PgPool, stream: Option<&StreamSpec>) -> Result<(), SetupError> {
    let refuse = |reason: &str| Err(SetupError::Unsupported(reason.to_owned()));
    if !pooler::is_supported(db).await? {
        return refuse(pooler::UNSUPPORTED_POOLER);
    }

    let problem: Option<String> = sqlx::query_scalar(include_str!("preflight.sql"))
        .fetch_one(db)
        .await?;
    if let Some(problem) = problem {
        return refuse(&problem);
    }
    let (has_outbox, is_durable): (bool, bool) = sqlx::query_as(STATE).fetch_one(db).await?;
    if let Some(stream) = stream
        && has_outbox
        && let Some(owner) = read_source(db).await?
        && owner.source != stream.source
    {
        return refuse(&format!(
            "the outbox belongs to {}, not to {}",
            owner.source, stream.source
        ));
    }
    // Not refused, because test databases are often set up like this.
    if !is_durable {
        tracing::warn!(
            "fsync is off: a crash of the database's host loses changes that the service has confirmed"
        );
    }
    Ok(())
}

const STATE: &str =
    "SELECT to_regclass('outbox_source') IS NOT NULL, current_setting('fsync') = 'on'";
