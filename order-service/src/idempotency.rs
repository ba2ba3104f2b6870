//! Idempotency keys, which make `POST /orders` safe to retry.
//!
//! A client that gets no response cannot know whether its order was placed, and a plain retry could
//! place a second order. So the client sends a key of its own choice in the header
//! `Idempotency-Key`, and repeats that key in each retry. The key commits in the same transaction
//! as the order, in `store::insert`, so a retry finds either both or neither. The order's first event
//! carries the key too, so if the database loses both, `repair` brings both back.
//!
//! The event does not say what the client had sent, because the server may have added a fee or left a
//! field out. If the repairer guessed, a retry could differ from the guess, and the client would be told to
//! choose a new key for an order that it has paid. So a restored key matches any request of its customer.

use std::time::Duration;

use outbox_core::Outbox;
use outbox_core::config::Table;
use sqlx::PgConnection;
use sqlx::types::Json;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::commands::OrderError;
use crate::events::OrderCreated;
use crate::new_order::NewOrder;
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
    let Request { key, order, .. } = request;
    match find(&mut tx, key, order.customer_id, Some(order)).await? {
        Some(earlier) if earlier.matches => Ok(earlier.order),
        Some(_) => Err(OrderError::KeyMismatch),
        None => Err(OrderError::KeyExpired),
    }
}

/// Returns what has been done under `key`. `body` is `None` for an order that a restore had lost.
async fn find(
    tx: &mut PgConnection,
    key: &str,
    customer_id: Uuid,
    body: Option<&NewOrder>,
) -> sqlx::Result<Option<PreviousUse>> {
    // The comparison treats a null field like a missing field, because the first request may have
    // been stored by another release, which does not know that field.
    let stored = sqlx::query!(
        r#"
        SELECT order_id, jsonb_strip_nulls(request) = jsonb_strip_nulls($2) AS matches
        FROM idempotency_keys
        WHERE key = $1
        "#,
        key,
        body.map(Json) as _,
    )
    .fetch_optional(&mut *tx)
    .await?;
    let Some(stored) = stored else {
        return Ok(None);
    };
    let order = store::find(tx, stored.order_id).await?;
    let order = order.ok_or(sqlx::Error::RowNotFound)?;
    let matches = stored.matches.unwrap_or(order.customer_id == customer_id);
    Ok(Some(PreviousUse { order, matches }))
}

/// Stores the key of an order that a restore has lost, and that is now back in `orders`. Returns the
/// key's other use, if another order has the key too.
///
/// Of two such orders, the newer one keeps the key, because the client was last told of that order.
pub(crate) async fn restore(
    tx: &mut PgConnection,
    event: &OrderCreated,
    placed_at: OffsetDateTime,
) -> sqlx::Result<Option<PreviousUse>> {
    let Some(key) = &event.idempotency_key else {
        return Ok(None);
    };
    // The `DO UPDATE` changes no value, but it locks a key that exists. Without that lock, two
    // repairers could both find the same other order, and the third order would stay.
    //
    // With its first time, the key expires when it would have expired without the restore.
    sqlx::query!(
        r#"
        INSERT INTO idempotency_keys AS stored (key, order_id, created_at) VALUES ($1, $2, $3)
        ON CONFLICT (key) DO UPDATE SET request = stored.request
        "#,
        key,
        event.order_id,
        placed_at,
    )
    .execute(&mut *tx)
    .await?;
    let other = find(tx, key, event.customer_id, None).await?;
    let Some(other) = other.filter(|other| other.order.id != event.order_id) else {
        return Ok(None);
    };
    if other.order.created_at < placed_at {
        sqlx::query!(
            "UPDATE idempotency_keys SET order_id = $2, request = NULL, created_at = $3 WHERE key = $1",
            key,
            event.order_id,
            placed_at,
        )
        .execute(tx)
        .await?;
    }
    Ok(Some(other))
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
