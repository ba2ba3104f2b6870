//! The statements that create and change parcels.
//!
//! Each function that writes takes the caller's transaction and never commits. So a change commits
//! together with the events that the change publishes, and with the record of the consumed event
//! that caused the change. A crash can then never leave one without the others.

use outbox_core::Transaction;
use service_kit::http::Caller; // dev: if it publishes
use uuid::Uuid;

// dev: if it publishes
/// Where the parcel is in its life. The database and the API both write the names in snake case.
#[derive(Debug, Clone, Copy, PartialEq, Eq, serde::Serialize, utoipa::ToSchema, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
#[allow(missing_docs)]
pub enum ParcelStatus {
    New,
    Shipped, // dev: for each action
}

impl std::fmt::Display for ParcelStatus {
    /// Writes the name that clients know from the JSON.
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        serde::Serialize::serialize(self, f)
    }
}

/// The parcel as the service stores and shows it.
#[derive(Debug, serde::Serialize, utoipa::ToSchema)]
#[allow(missing_docs)]
pub struct Parcel {
    pub id: Uuid,
    #[serde(skip)]
    pub owner_id: Option<Uuid>,
    pub reference: Option<String>,
    pub status: ParcelStatus,
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: time::OffsetDateTime,
}

// dev: end
/// Creates the parcel and returns `true`. If the id exists already, changes nothing and returns
/// `false`, so the caller can safely repeat the call.
///
/// Only the caller with the id `owner_id` can reach the parcel through the API. With `None`, no
/// caller with a token can.
///
/// # Errors
/// Fails if another parcel has the same owner and reference, or if the database fails.
pub async fn create(
    tx: &mut Transaction,
    id: Uuid,
    owner_id: Option<Uuid>,
    reference: Option<&str>,
) -> Result<bool, outbox_core::Error> {
    let query = sqlx::query!(
        "INSERT INTO parcels (id, owner_id, reference) VALUES ($1, $2, $3) ON CONFLICT (id) DO NOTHING",
        id,
        owner_id,
        reference
    );
    if query.execute(&mut **tx).await?.rows_affected() == 0 {
        return Ok(false);
    }
    crate::follow_up::schedule(tx, id).await?;
    // dev: if it publishes
    record(tx, id, &crate::events::ParcelPacked { parcel_id: id }).await?;
    // dev: end
    Ok(true)
}

// dev: if it has actions
/// Why the parcel was not changed.
#[derive(Debug, thiserror::Error)]
#[allow(missing_docs)]
pub enum ParcelError {
    #[error("there is no such parcel")]
    NotFound,
    #[error("the parcel is already {0}")]
    WrongStatus(ParcelStatus),
    #[error(transparent)]
    Transaction(#[from] outbox_core::Error),
}

impl From<sqlx::Error> for ParcelError {
    fn from(error: sqlx::Error) -> Self {
        Self::Transaction(error.into())
    }
}

/// Gives a new parcel another status, and appends `event`. If the parcel has that status already,
/// changes nothing, so the caller can safely repeat the call.
///
/// Only the owner may do this. A handler acts for no client, so it passes `Caller::new(None)`, which
/// may change every parcel.
pub async fn change_status<E: outbox_core::DomainEvent + serde::Serialize>(
    tx: &mut Transaction,
    caller: &Caller,
    id: Uuid,
    status: ParcelStatus,
    event: &E,
) -> Result<(), ParcelError> {
    // Without the lock, two concurrent requests could both find the parcel new, and both change it.
    let query = sqlx::query!(
        r#"SELECT owner_id, status AS "status: ParcelStatus" FROM parcels WHERE id = $1 FOR UPDATE"#,
        id
    );
    let found = query.fetch_optional(&mut **tx).await?;
    let found = found.filter(|found| caller.may_access(found.owner_id));
    let current = found.ok_or(ParcelError::NotFound)?.status;
    if current == status {
        return Ok(());
    }
    if current != ParcelStatus::New {
        return Err(ParcelError::WrongStatus(current));
    }
    sqlx::query!(
        "UPDATE parcels SET status = $2 WHERE id = $1 RETURNING id",
        id,
        status as ParcelStatus
    )
    .fetch_one(&mut **tx)
    .await?;
    record(tx, id, event).await?;
    // Cancel any timeout here that only a new parcel needs. If such a timeout has taken effect
    // already, the status changes all the same.
    outbox_core::timeouts::cancel::<crate::follow_up::FollowUpDue>(tx, id).await?;
    Ok(())
}

// dev: end
// dev: if it consumes
/// Adds one to the number of events that have taken effect on the parcel.
///
/// Running this statement twice would count one event twice, and yet you need no check for
/// duplicates. The library records each consumed event in the same transaction, and calls no
/// handler for an event that has already taken effect.
///
/// # Errors
/// Fails if there is no such parcel, or if the database fails.
pub async fn count_event(tx: &mut Transaction, id: Uuid) -> Result<(), sqlx::Error> {
    // To `execute`, an `UPDATE` that finds no row is no error, so the event would count as done
    // although it has changed nothing. `RETURNING` with `fetch_one` makes that an error.
    sqlx::query!(
        "UPDATE parcels SET consumed_events = consumed_events + 1 WHERE id = $1 RETURNING id",
        id
    )
    .fetch_one(&mut **tx)
    .await?;
    Ok(())
}

// dev: end
// dev: if it publishes
/// The readiness probe, which tells whether this instance can serve requests. A database that
/// answers `SELECT 1` may still refuse writes, so the probe creates one parcel as a request does,
/// and then rolls back.
pub(crate) async fn probe(outbox: outbox_core::Outbox) -> Result<(), outbox_core::BoxError> {
    let mut tx = outbox
        .begin(&outbox_core::EventContext::new("probe"))
        .await?;
    create(&mut tx, Uuid::now_v7(), None, None).await?;
    Ok(tx.dry_run().await?)
}

/// Raises the version of the parcel, and appends `event` to the outbox, from where the relay
/// publishes the event after the commit. Call this function after each change that other services
/// must learn of. The database refuses to commit a new status without that call.
///
/// The new version becomes the event's *sequence*, which is the event's position among the events
/// of this parcel. The `UPDATE` locks the row until the commit, so a transaction that wants to
/// append event 3 waits until event 2 has committed.
///
/// The database also refuses a new version without its event. If other code must raise the version,
/// or if your table has no version column, use `Transaction::append_next`, which assigns the sequence
/// for you. Then drop the triggers that call `outbox_require_events`, and adapt
/// `parcels_change_with_events`, which takes a new version for the sign of an event.
pub async fn record<E: outbox_core::DomainEvent + serde::Serialize>(
    tx: &mut Transaction,
    id: Uuid,
    event: &E,
) -> Result<(), outbox_core::Error> {
    let query = sqlx::query_scalar!(
        "UPDATE parcels SET version = version + 1, updated_at = now() WHERE id = $1 RETURNING version",
        id
    );
    let version = query.fetch_one(&mut **tx).await?;
    tx.append(id, version, event)?;
    Ok(())
}

/// Reads the parcel with this id, without locking its row. The parcel of another owner looks like a
/// missing one.
pub async fn find(
    db: &sqlx::PgPool,
    caller: &Caller,
    id: Uuid,
) -> Result<Option<Parcel>, sqlx::Error> {
    let mut connection = outbox_core::acquire(db).await?;
    let query = sqlx::query_as!(
        Parcel,
        r#"SELECT id, owner_id, reference, status AS "status: ParcelStatus", version, created_at FROM parcels WHERE id = $1"#,
        id
    );
    let found = query.fetch_optional(&mut *connection).await?;
    Ok(found.filter(|found| caller.may_access(found.owner_id)))
}
// dev: end
