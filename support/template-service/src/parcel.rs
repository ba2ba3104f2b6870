//! The parcel, and the statements that change it. Each change commits in one transaction with the
//! events that it publishes or consumes.

use outbox_core::{AppendError, Transaction};
use uuid::Uuid;

// dev: if it publishes
/// The parcel as the service stores and shows it.
#[derive(Debug, serde::Serialize, utoipa::ToSchema)]
#[allow(missing_docs)]
pub struct Parcel {
    pub id: Uuid,
    pub reference: Option<String>,
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: time::OffsetDateTime,
}

// dev: end
/// Creates the parcel. Returns `false`, and changes nothing, if the id exists. Fails if another
/// parcel has the reference.
pub async fn create(
    tx: &mut Transaction,
    id: Uuid,
    reference: Option<&str>,
) -> Result<bool, AppendError> {
    let query = sqlx::query!(
        "INSERT INTO parcels (id, reference) VALUES ($1, $2) ON CONFLICT (id) DO NOTHING",
        id,
        reference
    );
    if query.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(false);
    }
    // dev: for each published event
    record(tx, id, &crate::events::ParcelPacked { parcel_id: id }).await?;
    // dev: end
    Ok(true)
}

// dev: if it consumes
/// Counts one consumed event. The statement need not be idempotent, because the inbox records the
/// event in the same transaction, and calls no handler for a duplicate.
pub async fn count_event(tx: &mut Transaction, id: Uuid) -> Result<(), sqlx::Error> {
    sqlx::query!(
        "UPDATE parcels SET consumed_events = consumed_events + 1 WHERE id = $1",
        id
    )
    .execute(&mut **tx)
    .await?;
    Ok(())
}

// dev: end
// dev: if it publishes
/// The readiness probe: creates one parcel as a request does, and rolls back.
pub(crate) async fn probe(outbox: outbox_core::Outbox) -> Result<(), outbox_core::BoxError> {
    let mut tx = outbox
        .begin(&outbox_core::EventContext::new("probe"))
        .await?;
    create(&mut tx, Uuid::now_v7(), None).await?;
    Ok(tx.dry_run().await?)
}

/// Raises the version of the parcel, and appends the event under it. The row lock makes the events
/// of each parcel commit in sequence. For a table without a version column, use
/// `Transaction::append_next`.
pub async fn record<E: outbox_core::DomainEvent + serde::Serialize>(
    tx: &mut Transaction,
    id: Uuid,
    event: &E,
) -> Result<(), AppendError> {
    let query = sqlx::query_scalar!(
        "UPDATE parcels SET version = version + 1, updated_at = now() WHERE id = $1 RETURNING version",
        id
    );
    let version = query.fetch_one(&mut **tx).await?;
    tx.append(id, version, event)?;
    Ok(())
}

/// Finds the parcel.
pub async fn find(db: &sqlx::PgPool, id: Uuid) -> Result<Option<Parcel>, sqlx::Error> {
    let query = sqlx::query_as!(
        Parcel,
        "SELECT id, reference, version, created_at FROM parcels WHERE id = $1",
        id
    );
    query.fetch_optional(db).await
}
// dev: end
