//! Prepares the database of a service at its start, and the `migrate` command.

use std::process::ExitCode;
use std::time::Duration;

use sqlx::PgPool;
use sqlx::migrate::{MigrateError, Migrator};

use outbox_core::{SourceError, StreamSpec, error_chain, with_second_try, write_source};

use crate::database::{find_missing_migration, migrate};
use crate::fitness::{Misconfigured, find_fault};
use crate::process::Process;
use crate::start::{StartError, failure};

/// How long the process waits before it tries again to reach its database.
const DATABASE_RETRY: Duration = Duration::from_secs(1);

/// Why a database is not ready for its service.
#[derive(Debug, thiserror::Error)]
enum PrepareError {
    #[error(transparent)]
    Misconfigured(#[from] Misconfigured),
    #[error(transparent)]
    Migrate(#[from] MigrateError),
    #[error("the migration {0} has not run")]
    NotMigrated(String),
}

/// Who migrates the database of a process.
#[derive(Debug, Clone, Copy)]
pub enum Migrations<'a> {
    /// This process.
    Run(&'a Migrator),
    /// Another role. The process begins when these migrations have run.
    Await(&'a Migrator),
    /// Another role, and the process works with the tables of any release.
    Ignore,
}

impl From<sqlx::Error> for PrepareError {
    fn from(error: sqlx::Error) -> Self {
        Self::Migrate(error.into())
    }
}

impl From<SourceError> for PrepareError {
    fn from(error: SourceError) -> Self {
        match error {
            SourceError::Database(error) => error.into(),
            error => Self::Misconfigured(Misconfigured::Source(error)),
        }
    }
}

/// Readiness and log name the work of this module by this.
const PREPARATION: &str = "preparation of the database";

/// Migrates the database, or waits until another role has done so, and writes into it to which stream its outbox
/// belongs. Waits until the database permits it, because maintenance ends and an operator may act. Returns an exit
/// code if the process must stop before that.
///
/// # Errors
/// [`StartError::Setting`]: the service cannot use this database.
pub async fn prepare_database(
    process: &Process,
    db: &PgPool,
    migrations: Migrations<'_>,
    stream: Option<&StreamSpec>,
) -> Result<Option<ExitCode>, StartError> {
    let health = process.health();
    let preparing = async {
        loop {
            let prepared = try_prepare(db, migrations, stream).await;
            if let Err(PrepareError::Misconfigured(unfit)) = prepared {
                return Err(StartError::setting("DATABASE_URL", unfit));
            }
            health.report(PREPARATION, &prepared);
            if prepared.is_ok() {
                return Ok(None);
            }
            tokio::time::sleep(DATABASE_RETRY).await;
        }
    };
    tokio::select! {
        prepared = preparing => prepared,
        () = process.stopped() => Ok(Some(ExitCode::SUCCESS)),
    }
}

async fn try_prepare(db: &PgPool, migrations: Migrations<'_>, stream: Option<&StreamSpec>) -> Result<(), PrepareError> {
    if let Some(unfit) = with_second_try(|| find_fault(db, stream)).await? {
        return Err(unfit.into());
    }
    match migrations {
        Migrations::Run(migrations) => migrate(db, migrations).await?,
        Migrations::Await(migrations) => {
            if let Some(missing) = with_second_try(|| find_missing_migration(db, migrations)).await? {
                return Err(PrepareError::NotMigrated(missing));
            }
        }
        Migrations::Ignore => {}
    }
    if let Some(stream) = stream {
        with_second_try(|| write_source(db, stream)).await?;
    }
    Ok(())
}

/// The `migrate` command of a service.
///
/// # Errors
/// [`StartError::Setting`]: the service cannot use this database.
pub(crate) async fn migrate_and_exit(
    db: &PgPool,
    migrations: &Migrator,
    stream: Option<&StreamSpec>,
) -> Result<ExitCode, StartError> {
    match try_prepare(db, Migrations::Run(migrations), stream).await {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(PrepareError::Misconfigured(unfit)) => Err(StartError::setting("DATABASE_URL", unfit)),
        Err(error) => Ok(failure(&error_chain(&error))),
    }
}
