//! The parcel: a row, and the events that report its changes. Both commit in one transaction, or neither does.

use std::error::Error;

use outbox_core::{AppendError, EventContext};
use serde::Serialize;
use sqlx::{PgPool, PgTransaction};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

/// A parcel as the service stores and shows it.
#[derive(Debug, Serialize, ToSchema)]
#[allow(missing_docs)]
pub struct Parcel {
    pub id: Uuid,
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: OffsetDateTime,
}

/// Creates a parcel in the caller's transaction. Returns `false`, and changes nothing, if it exists.
///
/// # Errors
/// [`AppendError`]; roll the transaction back.
pub async fn create(tx: &mut PgTransaction<'_>, id: Uuid, context: &EventContext) -> Result<bool, AppendError> {
    let inserting = sqlx::query!(
        "INSERT INTO parcels (id, correlation_id) VALUES ($1, $2) ON CONFLICT (id) DO NOTHING",
        id,
        context.correlation_id,
    );
    if inserting.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(false);
    }
    // dev: for each published event
    record(tx, id, &crate::events::ParcelPacked { parcel_id: id }, context).await?;
    // dev: end
    Ok(true)
}

/// Creates a parcel as a request does and takes it back, to learn whether the database can.
pub(crate) async fn try_to_create(db: PgPool) -> Result<(), Box<dyn Error + Send + Sync>> {
    let context = EventContext::new("trial");
    let mut tx = db.begin().await?;
    create(&mut tx, Uuid::now_v7(), &context).await?;
    Ok(tx.rollback().await?)
}

// dev: if it publishes
/// Records a change of a parcel: raises its version, and appends the event under this number. The row is locked until the
/// transaction ends, so that the events of a parcel commit in their sample.
///
/// # Errors
/// [`AppendError`]; roll the transaction back.
pub async fn record<E: outbox_core::DomainEvent>(
    tx: &mut PgTransaction<'_>,
    id: Uuid,
    event: &E,
    context: &EventContext,
) -> Result<(), AppendError> {
    let raising = sqlx::query_scalar!("UPDATE parcels SET version = version + 1 WHERE id = $1 RETURNING version", id);
    let sequence = raising.fetch_one(&mut **tx).await?;
    outbox_core::append(tx, outbox_core::AggregateSequence { id, sequence }, event, context).await?;
    Ok(())
}

// dev: end
/// Finds a parcel.
pub async fn find(db: &PgPool, id: Uuid) -> Result<Option<Parcel>, sqlx::Error> {
    let finding = sqlx::query_as!(Parcel, "SELECT id, version, created_at FROM parcels WHERE id = $1", id);
    finding.fetch_optional(db).await
}
