//! What the service of a database publishes, for other programs such as `outbox-relay` and
//! `outboxctl`.

use sqlx::PgPool;

use crate::event::StreamSpec;

/// Records the stream of the outbox. The first service to do so owns the outbox, and
/// `preflight` refuses others.
///
/// [`Runtime`](crate::Runtime) calls this function when it starts. Call it yourself after the
/// migrations if a separate relay may start before the service does.
pub async fn write_source(db: &PgPool, stream: &StreamSpec) -> sqlx::Result<()> {
    sqlx::query(WRITE_SOURCE)
        .bind(&stream.name)
        .bind(&stream.subject_prefix)
        .bind(&stream.source)
        .execute(db)
        .await?;
    Ok(())
}

/// The row of another service stays.
const WRITE_SOURCE: &str = "
INSERT INTO outbox_source (stream, subject_prefix, source) VALUES ($1, $2, $3)
ON CONFLICT (only_row) DO UPDATE
SET stream = excluded.stream, subject_prefix = excluded.subject_prefix
WHERE outbox_source.source = excluded.source";

/// Reads which stream the outbox in `db` belongs to; `None` until its service has started once.
pub async fn read_source(db: &PgPool) -> sqlx::Result<Option<StreamSpec>> {
    sqlx::query_as("SELECT stream, subject_prefix, source FROM outbox_source")
        .fetch_optional(db)
        .await
}
