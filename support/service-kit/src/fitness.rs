//! What a database must be before a service uses it. Only an administrator or another `DATABASE_URL` can change it.

use sqlx::{ConnectOptions, PgExecutor, PgPool, Row};

use outbox_core::{SourceError, StreamSpec, source};

/// Why a service cannot use its database.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Misconfigured {
    /// A text from a client or an event may have any character.
    #[error("the database has the encoding {0}, must be UTF8: it cannot store every event")]
    Encoding(String),
    /// Prepared statements, locks and settings belong to a session.
    #[error("a pooler changes the session with every transaction: set its pool_mode to session")]
    TransactionPooling,
    #[error(transparent)]
    Source(SourceError),
}

/// Finds out why the service that owns `stream` cannot use this database. It writes nothing: a wrong database stays
/// as it is.
pub(crate) async fn find_fault(db: &PgPool, stream: Option<&StreamSpec>) -> Result<Option<Misconfigured>, sqlx::Error> {
    let encoding = ask(db, "SELECT current_setting('server_encoding')").await?;
    if encoding != "UTF8" {
        return Ok(Some(Misconfigured::Encoding(encoding)));
    }
    if changes_sessions(db).await? {
        return Ok(Some(Misconfigured::TransactionPooling));
    }
    let has_outbox: bool = sqlx::query_scalar("SELECT to_regclass('outbox_source') IS NOT NULL").fetch_one(db).await?;
    let owner = if has_outbox { source(db).await? } else { None };
    if let (Some(owner), Some(stream)) = (owner, stream)
        && owner.source != stream.source
    {
        let (owner, service) = (owner.source, stream.source.clone());
        return Ok(Some(Misconfigured::Source(SourceError::OtherService { owner, service })));
    }
    // Not refused, because test databases are often set up like this.
    if ask(db, "SELECT current_setting('fsync')").await? == "off" {
        tracing::warn!("fsync is off: a crash of the database's host loses changes that the service has confirmed");
    }
    Ok(None)
}

/// How often to ask, because another client of the pooler may take a session in between.
const QUESTIONS: usize = 5;

/// Whether two connections share one session of the database. A pooler in transaction mode gives the second one the
/// session that the first one has just used.
async fn changes_sessions(db: &PgPool) -> Result<bool, sqlx::Error> {
    const SESSION: &str = "SELECT pg_backend_pid()::text";
    let options = db.connect_options();
    let (mut one, mut other) = (options.connect().await?, options.connect().await?);
    for _ in 0..QUESTIONS {
        if ask(&mut one, SESSION).await? == ask(&mut other, SESSION).await? {
            return Ok(true);
        }
    }
    Ok(false)
}

/// Reads one text without a prepared statement, which such a pooler would lose.
async fn ask(db: impl PgExecutor<'_>, sql: &'static str) -> Result<String, sqlx::Error> {
    sqlx::raw_sql(sql).fetch_one(db).await?.try_get(0)
}
