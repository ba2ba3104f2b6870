//! Prepares the database of a program at its start.

use std::time::Duration;

use outbox_core::{SetupError, StreamSpec, ensure_migrated, preflight, with_db_timeout};
use sqlx::PgPool;
use sqlx::migrate::Migrator;

use crate::config::Switch;
use crate::database::migrate;
use crate::process::Process;
use crate::start::StartError;

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Repeats `setup` until it succeeds, because maintenance ends and an operator may act. Returns `None` if the process is told to
/// stop before that, and an error if the database is unsupported.
pub async fn retry_setup<T, F>(process: &Process, setup: impl Fn() -> F) -> Result<Option<T>, StartError>
where
    F: Future<Output = Result<T, SetupError>>,
{
    let retry = async {
        loop {
            let result = setup().await;
            process.health().report("preparation of the database", &result);
            match result {
                Ok(value) => return Ok(Some(value)),
                Err(SetupError::Unsupported(reason)) => return Err(StartError::setting("DATABASE_URL", reason)),
                Err(_) => tokio::time::sleep(RETRY_DELAY).await,
            }
        }
    };
    tokio::select! {
        result = retry => result,
        () = process.stopped() => Ok(None),
    }
}

/// Migrates the database, or checks that another role has. An unsupported database stays untouched.
pub(crate) async fn prepare_schema(
    db: &PgPool,
    migrations: &Migrator,
    run: Switch,
    stream: Option<&StreamSpec>,
) -> Result<(), SetupError> {
    with_db_timeout(preflight(db, stream)).await?;
    match run {
        Switch::On => Ok(migrate(db, migrations).await?),
        Switch::Off => with_db_timeout(ensure_migrated(db, migrations)).await,
    }
}
