//! The library's migrations, and the checks that a database must pass before them.

use sqlx::migrate::{Migrate, MigrateError, Migrator};
use sqlx::{ConnectOptions, PgExecutor, PgPool, Row};

use crate::config::ConfigError;
use crate::event::StreamSpec;
use crate::source::source;

/// A startup error.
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
    #[error("no service has started with this database yet; without one, run: outbox-relay migrate --stream NAME")]
    NoSource,
    /// The database is unreachable, or a statement failed.
    #[error("cannot use the database")]
    Database(#[from] sqlx::Error),
}

/// Checks the database, then creates or upgrades the library's tables.
pub async fn migrate(db: &PgPool) -> Result<(), SetupError> {
    preflight(db, None).await?;
    Ok(migrations().run(db).await?)
}

/// The migrations of the outbox and inbox tables. sqlx records them in a table of their own, so that a service's
/// migrations can have the same numbers.
pub fn migrations() -> Migrator {
    let mut migrator = sqlx::migrate!("./migrations");
    migrator.dangerous_set_table_name("_outbox_migrations");
    // A newer release may have migrated the database. Migrations are additive, so this release runs on.
    migrator.set_ignore_missing(true);
    migrator
}

/// Fails unless each of `migrations` has run.
pub async fn ensure_migrated(db: &PgPool, migrations: &Migrator) -> Result<(), SetupError> {
    let mut connection = db.acquire().await?;
    let exists = sqlx::query_scalar("SELECT to_regclass($1) IS NOT NULL").bind(&*migrations.table_name);
    let applied = match exists.fetch_one(&mut *connection).await? {
        true => connection.list_applied_migrations(&migrations.table_name).await?,
        false => Vec::new(),
    };
    match migrations.iter().find(|migration| applied.iter().all(|applied| applied.version != migration.version)) {
        Some(missing) => Err(SetupError::NotMigrated(format!("{:04} ({})", missing.version, missing.description))),
        None => Ok(()),
    }
}

pub(crate) const OLD_SCHEMA: &str =
    "the database has a pre-release outbox schema, which cannot be upgraded: use a new database";

pub(crate) const HAS_OLD_SCHEMA: &str =
    "to_regclass('outbox_events') IS NOT NULL AND to_regclass('outbox_sequences') IS NULL";

/// Checks that the service that owns `stream` can use this database. It writes nothing.
pub async fn preflight(db: &PgPool, stream: Option<&StreamSpec>) -> Result<(), SetupError> {
    let refuse = |reason: &str| Err(SetupError::Unsupported(reason.to_owned()));
    let encoding = evaluate(db, "current_setting('server_encoding')").await?;
    if encoding != "UTF8" {
        return refuse(&format!("the database has the encoding {encoding}, must be UTF8: it cannot store every event"));
    }
    // Prepared statements and settings belong to a session.
    if has_transaction_pooler(db).await? {
        return refuse("a pooler changes the session with every transaction: set its pool_mode to session");
    }
    // After it has waited for a lock, a statement must see what the holder has written.
    if evaluate(db, "current_setting('default_transaction_isolation')").await? != "read committed" {
        return refuse("default_transaction_isolation must be read committed in the pool of relay and consumers");
    }
    let problem = evaluate(db, include_str!("schema.sql")).await?;
    if !problem.is_empty() {
        return refuse(&problem);
    }
    if evaluate(db, HAS_OLD_SCHEMA).await? == "true" {
        return refuse(OLD_SCHEMA);
    }
    if let Some(stream) = stream
        && evaluate(db, "to_regclass('outbox_source') IS NOT NULL").await? == "true"
        && let Some(owner) = source(db).await?
        && owner.source != stream.source
    {
        return refuse(&format!("the outbox belongs to {}, not to {}", owner.source, stream.source));
    }
    // Not refused, because test databases are often set up like this.
    if evaluate(db, "current_setting('fsync')").await? == "off" {
        tracing::warn!("fsync is off: a crash of the database's host loses changes that the service has confirmed");
    }
    Ok(())
}

/// Another client may take the session between two probes.
const POOLER_PROBES: usize = 5;

/// A transaction pooler lets two connections share one backend.
async fn has_transaction_pooler(db: &PgPool) -> Result<bool, sqlx::Error> {
    const SESSION: &str = "pg_backend_pid()";
    let options = db.connect_options();
    let (mut one, mut other) = tokio::try_join!(options.connect(), options.connect())?;
    for _ in 0..POOLER_PROBES {
        if evaluate(&mut one, SESSION).await? == evaluate(&mut other, SESSION).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Avoids prepared statements, which a transaction pooler would lose.
async fn evaluate(db: impl PgExecutor<'_>, expression: &'static str) -> Result<String, sqlx::Error> {
    sqlx::raw_sql(sqlx::AssertSqlSafe(format!("SELECT ({expression})::text"))).fetch_one(db).await?.try_get(0)
}
