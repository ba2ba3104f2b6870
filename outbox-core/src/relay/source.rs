//! The SQL of `outbox_source`: which stream an outbox belongs to, for a relay in another process.

use sqlx::PgPool;

use crate::event::StreamSpec;

/// Why an outbox was not assigned to a stream.
#[derive(Debug, thiserror::Error)]
#[non_exhaustive]
pub enum SourceError {
    /// The outbox belongs to another service, whose events would go to the wrong stream.
    #[error("the outbox belongs to {owner}, not to {service}")]
    OtherService {
        /// The service that started first on this database.
        owner: String,
        /// The service that asked.
        service: String,
    },
    /// The database is unreachable, or it refused a statement.
    #[error("the outbox's stream was not written")]
    Database(#[from] sqlx::Error),
}

/// Writes into the database which stream its outbox belongs to, for [`source`]. The service that does so first owns
/// the outbox.
pub async fn write_source(db: &PgPool, stream: &StreamSpec) -> Result<(), SourceError> {
    sqlx::query(WRITE_SOURCE).bind(&stream.name).bind(&stream.subject_prefix).bind(&stream.source).execute(db).await?;
    match source(db).await? {
        Some(owner) if owner.source != stream.source => {
            Err(SourceError::OtherService { owner: owner.source, service: stream.source.clone() })
        }
        _ => Ok(()),
    }
}

/// An update, because a later release of the service may have another stream. The row of another service stays.
const WRITE_SOURCE: &str = "
INSERT INTO outbox_source (stream, subject_prefix, source) VALUES ($1, $2, $3)
ON CONFLICT (only_row) DO UPDATE
SET stream = excluded.stream, subject_prefix = excluded.subject_prefix
WHERE outbox_source.source = excluded.source";

/// Reads which stream the outbox in `db` belongs to; `None` until its service has started once.
pub async fn source(db: &PgPool) -> Result<Option<StreamSpec>, sqlx::Error> {
    sqlx::query_as("SELECT stream, subject_prefix, source FROM outbox_source").fetch_optional(db).await
}
