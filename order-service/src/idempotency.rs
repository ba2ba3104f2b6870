//! Idempotency keys, which make `POST /orders` safe to retry.
//!
//! A client that gets no response cannot know whether its order was placed, and a plain retry could
//! place a second order. So the client sends a key of its own choice in the header
//! `Idempotency-Key`, and repeats that key in each retry. The key commits in the same transaction
//! as the order, in `store::insert`, so a retry finds either both or neither. The order's first event
//! carries the key too, so if the database loses both, `repair` brings both back.

use std::time::Duration;

use outbox_core::Outbox;
use outbox_core::config::Table;
use sqlx::PgConnection;
use sqlx::types::Json;

use crate::commands::OrderError;
use crate::order::{Order, Request};
use crate::store;

/// What an earlier request with the same key has done.
pub(crate) struct PreviousUse {
    /// The order that the earlier request placed, in its current state.
    pub order: Order,
    /// Whether the earlier request asked for the same order as the current request.
    pub matches: bool,
}

/// Returns the order that an earlier request has placed under the key of `request`.
///
/// # Errors
/// `KeyMismatch` if the earlier request asked for a different order. `KeyExpired` if retention has
/// deleted the key since `request` found it taken.
pub(crate) async fn replay(outbox: &Outbox, request: &Request) -> Result<Order, OrderError> {
    // The transaction only reads, but it counts towards the connections that requests may use. On the
    // pool itself, a flood of repeats could take the connections of the consumer.
    let mut tx = outbox.begin_new(&request.context).await?;
    match find(&mut tx, request).await? {
        Some(earlier) if earlier.matches => Ok(earlier.order),
        Some(_) => Err(OrderError::KeyMismatch),
        None => Err(OrderError::KeyExpired),
    }
}

/// Returns what has been done under the key of `request`.
async fn find(tx: &mut PgConnection, request: &Request) -> sqlx::Result<Option<PreviousUse>> {
    // The comparison treats a null field like a missing field, because the first request may have
    // been stored by another release, which does not know that field.
    let stored = sqlx::query!(
        r#"
        SELECT order_id, jsonb_strip_nulls(request) = jsonb_strip_nulls($2) AS "matches!"
        FROM idempotency_keys
        WHERE key = $1
        "#,
        request.key,
        Json(&request.order) as _,
    )
    .fetch_optional(&mut *tx)
    .await?;
    let Some(stored) = stored else {
        return Ok(None);
    };
    let order = store::find(tx, stored.order_id).await?;
    Ok(Some(PreviousUse {
        order: order.ok_or(sqlx::Error::RowNotFound)?,
        matches: stored.matches,
    }))
}

/// Stores the key of an order that a restore has lost, and that is now back in `orders`. Returns the
/// key's other use, if another order has the key too.
///
/// Of two such orders, the newer one keeps the key, because the client was last told of that order.
pub(crate) async fn restore(
    tx: &mut PgConnection,
    request: &Request,
) -> sqlx::Result<Option<PreviousUse>> {
    // The `DO UPDATE` changes no value, but it locks a key that exists. Without that lock, two
    // repairers could both find the same other order, and the third order would stay.
    sqlx::query!(
        r#"
        INSERT INTO idempotency_keys AS stored (key, order_id, request) VALUES ($1, $2, $3)
        ON CONFLICT (key) DO UPDATE SET request = stored.request
        "#,
        request.key,
        request.id,
        Json(&request.order) as _,
    )
    .execute(&mut *tx)
    .await?;
    let other = find(tx, request).await?;
    let other = other.filter(|other| other.order.id != request.id);
    if other.as_ref().map(|other| other.order.created_at) < request.placed_at {
        // With its first time, the key expires when it would have expired without the restore.
        sqlx::query!(
            "UPDATE idempotency_keys SET order_id = $2, request = $3, created_at = $4 WHERE key = $1",
            request.key,
            request.id,
            Json(&request.order) as _,
            request.placed_at,
        )
        .execute(tx)
        .await?;
    }
    Ok(other)
}

/// Tells retention, the background task that deletes old rows, to delete the keys that are older
/// than `age`. A request that is repeated later than that places a new order.
pub(crate) fn old_keys(age: Duration) -> Table {
    Table::new("idempotency_keys", "created_at", DELETE_OLD_KEYS, age)
}

/// Deletes up to `$2` keys that are older than `$1`. `SKIP LOCKED` passes over the keys that a
/// request or another instance has locked, so retention does not wait for them.
const DELETE_OLD_KEYS: &str = "
DELETE FROM idempotency_keys USING (
    SELECT key FROM idempotency_keys
    WHERE created_at < now() - $1::interval
    ORDER BY created_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
) old
WHERE idempotency_keys.key = old.key";
