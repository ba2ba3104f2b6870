//! The checks that a database must pass before the library uses it.

use sqlx::migrate::MigrateError;
use sqlx::{AssertSqlSafe, PgPool};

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
    if let Some(problem) = find_hidden_table(db).await? {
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

/// sqlx looks for its record of migrations only in the first schema, so on this pool it may have run the
/// application's migrations again. Another application can have a table of the same name too, so only a
/// migration that both schemas have recorded proves that.
async fn find_hidden_table(db: &PgPool) -> sqlx::Result<Option<String>> {
    let hidden: Vec<(String, String, String)> = sqlx::query_as(HIDDEN_TABLES).fetch_all(db).await?;
    for (first, later, table) in hidden {
        let in_both = format!(
            "SELECT FROM {first}._sqlx_migrations JOIN {later}._sqlx_migrations USING (version, checksum)"
        );
        if sqlx::query(AssertSqlSafe(in_both))
            .fetch_optional(db)
            .await?
            .is_some()
        {
            return Ok(Some(format!(
                "the table {first}.{table} hides {later}.{table}, because your own migrations have run again in \
                 {first}. Run them without this search_path, as \"Keep the tables in a schema of their own\" in \
                 outbox-core/README.md shows. Then rename the copies and {first}._sqlx_migrations, and move any \
                 new rows to your real tables"
            )));
        }
    }
    Ok(None)
}

/// Returns the first schema, a later one and a table that both have, as quoted names. A schema with an
/// outbox of its own belongs to another service.
const HIDDEN_TABLES: &str = "
    SELECT copy.relnamespace::regnamespace::text, hidden.relnamespace::regnamespace::text, min(quote_ident(relname))
    FROM pg_class copy JOIN pg_class hidden USING (relname, relkind)
    JOIN pg_namespace ON pg_namespace.oid = hidden.relnamespace
    WHERE copy.relnamespace = to_regnamespace(quote_ident(current_schema()))
      AND nspname = ANY ((current_schemas(false))[2:]) AND relkind IN ('r', 'p') AND relname <> '_sqlx_migrations'
      AND NOT EXISTS (SELECT FROM pg_class WHERE relnamespace = hidden.relnamespace AND relname = '_outbox_migrations')
      AND (SELECT count(*) FROM pg_class WHERE relnamespace IN (copy.relnamespace, hidden.relnamespace)
           AND relname = '_sqlx_migrations' AND has_table_privilege(oid, 'SELECT')) = 2
    GROUP BY 1, 2";

const STATE: &str =
    "SELECT to_regclass('outbox_source') IS NOT NULL, current_setting('fsync') = 'on'";
