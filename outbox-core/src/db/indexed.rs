//! Transactions whose plans do not depend on the statistics of a table.

use sqlx::postgres::PgArguments;
use sqlx::query::Query;
use sqlx::{PgPool, PgTransaction, Postgres};

/// Begins a transaction in which PostgreSQL prefers a plain index scan, for one statement of a
/// background task.
///
/// The transaction turns off two other kinds of scan:
///
/// - A sequential scan. PostgreSQL chooses this scan for an empty table and caches the plan, which
///   would then read the whole table throughout a burst.
/// - A bitmap scan. Once this scan has waited for another transaction, it prepares its whole array
///   of ids again for each changed row. For 10,000 rows that takes 47 s, where an index scan takes
///   less than 1 s.
///
/// Statements on the main path, such as the claim, are SQL functions that carry the same settings.
/// A function needs no `BEGIN` and `COMMIT`, which saves two round trips.
pub(crate) async fn begin_indexed(db: &PgPool) -> sqlx::Result<PgTransaction<'static>> {
    // If this process freezes inside the transaction, the timeout releases its row locks.
    db.begin_with(
        "BEGIN;
         SET LOCAL enable_seqscan = off;
         SET LOCAL enable_bitmapscan = off;
         SET LOCAL jit = off;
         SET LOCAL idle_in_transaction_session_timeout = '5s'",
    )
    .await
}

/// Runs `query` in a transaction of [`begin_indexed`]. Returns the number of changed rows.
pub(crate) async fn execute_indexed(
    db: &PgPool,
    query: Query<'_, Postgres, PgArguments>,
) -> sqlx::Result<usize> {
    let mut tx = begin_indexed(db).await?;
    let result = query.execute(&mut *tx).await?;
    tx.commit().await?;
    Ok(result.rows_affected() as usize)
}
