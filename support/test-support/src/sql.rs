//! One statement in one call. Each function panics with the statement and its error.

use sqlx::{AssertSqlSafe, Decode, Encode, PgExecutor, Postgres, Type};

/// A type that a column can be read as.
pub trait Column: for<'r> Decode<'r, Postgres> + Type<Postgres> + Send + Unpin {}
impl<T: for<'r> Decode<'r, Postgres> + Type<Postgres> + Send + Unpin> Column for T {}

/// Executes one or more statements.
pub async fn run(db: impl PgExecutor<'_>, sql: &str) {
    let result = db.execute(sqlx::raw_sql(AssertSqlSafe(sql))).await;
    result.unwrap_or_else(|error| panic!("{sql}: {error}"));
}

/// Executes a statement with `value` as its `$1`.
pub async fn run_with<'v>(
    db: impl PgExecutor<'_>,
    sql: &str,
    value: impl Encode<'v, Postgres> + Type<Postgres>,
) {
    let result = sqlx::query(AssertSqlSafe(sql))
        .bind(value)
        .execute(db)
        .await;
    result.unwrap_or_else(|error| panic!("{sql}: {error}"));
}

/// Returns the first column of the first row.
pub async fn query_value<T: Column>(db: impl PgExecutor<'_>, sql: &str) -> T {
    let result = sqlx::query_scalar(AssertSqlSafe(sql)).fetch_one(db).await;
    result.unwrap_or_else(|error| panic!("{sql}: {error}"))
}

/// Returns the first column of each row.
pub async fn query_values<T: Column>(db: impl PgExecutor<'_>, sql: &str) -> Vec<T> {
    let result = sqlx::query_scalar(AssertSqlSafe(sql)).fetch_all(db).await;
    result.unwrap_or_else(|error| panic!("{sql}: {error}"))
}
