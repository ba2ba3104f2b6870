//! Runs migrations.

use std::process::ExitCode;
use std::time::Duration;

use outbox_core::{SetupError, StreamSpec, error_chain, preflight, timeout_error, with_db_timeout, write_source};
use sqlx::migrate::{MigrateError, Migrator};
use sqlx::{Connection, PgPool};
use tokio::time::{sleep, timeout};

use crate::start::{StartError, failure};

/// Maximum duration of all migrations. Split one that takes longer.
const MIGRATION_TIMEOUT: Duration = Duration::from_secs(15 * 60);

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// The `migrate` command. It also records the stream, which `outbox-relay` needs.
pub async fn migrate_command(
    db: &PgPool,
    service: &Migrator,
    stream: Option<&StreamSpec>,
) -> Result<ExitCode, StartError> {
    let setup = async {
        with_db_timeout(preflight(db, stream)).await?;
        migrate(db, service).await?;
        if let Some(stream) = stream {
            with_db_timeout(write_source(db, stream)).await?;
        }
        Ok(())
    };
    match setup.await {
        Ok(()) => Ok(ExitCode::SUCCESS),
        Err(SetupError::Unsupported(reason)) => Err(StartError::setting("DATABASE_URL", reason)),
        Err(error) => Ok(failure(&error_chain(&error))),
    }
}

/// Runs the library's migrations and then the service's, under an advisory lock.
pub async fn migrate(db: &PgPool, service: &Migrator) -> Result<(), MigrateError> {
    let run_all = async {
        // The pool does not get this connection back: it has a long timeout, and a failed migration leaves
        // the migrator's lock on it.
        let mut connection = db.acquire().await?.detach();
        // The idle timeout releases the lock if the network drops the connection. A change of a table waits for its
        // readers, and all later statements wait for the change. A short lock timeout unblocks them.
        let settings = "SET statement_timeout = '15min'; SET idle_session_timeout = '1min'; SET lock_timeout = '1s';
                        RESET enable_seqscan";
        sqlx::raw_sql(settings).execute(&mut connection).await?;
        for migrations in [&outbox_core::migrations(), service] {
            if migrations.iter().len() == 0 {
                continue;
            }
            while let Err(error) = migrations.run(&mut connection).await {
                if !is_lock_timeout(&error) {
                    return Err(error);
                }
                tracing::info!(error = error_chain(&error), "a migration waits for a lock");
                sleep(RETRY_DELAY).await;
            }
        }
        connection.close().await?;
        Ok(())
    };
    timeout(MIGRATION_TIMEOUT, run_all).await.unwrap_or_else(|_elapsed| Err(timeout_error().into()))
}

fn is_lock_timeout(error: &MigrateError) -> bool {
    let (MigrateError::Execute(cause) | MigrateError::ExecuteMigration(cause, _)) = error else { return false };
    cause.as_database_error().and_then(|error| error.code()).as_deref() == Some("55P03")
}
