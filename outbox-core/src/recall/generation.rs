//! The generation of a database, which changes whenever the database may have gone back.

use sqlx::PgExecutor;

/// One generation of a database. It ends when the server stops or a backup takes the database's place. Within it, what
/// was committed stays.
#[derive(Debug, Clone, PartialEq, Eq, sqlx::Type)]
#[sqlx(transparent)]
pub struct Generation(String);

/// The query of [`generation`].
pub const GENERATION: &str = "SELECT database_generation()";

/// The generation that answers now.
pub async fn generation(db: impl PgExecutor<'_>) -> Result<Generation, sqlx::Error> {
    sqlx::query_scalar(GENERATION).fetch_one(db).await
}
