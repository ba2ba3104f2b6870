//! Idempotency keys, which make `POST /orders` safe to retry.
//!
//! A client that gets no response cannot know whether its order was placed, and a plain retry could
//! place a second order. So the client sends a key of its own choice in the header
//! `Idempotency-Key`, and repeats that key in each retry. The key commits in the same transaction
//! as the order, so a retry finds either both or neither. The order's first event carries the key
//! too, so if the database loses both, `repair` brings both back.

use std::time::Duration;

use outbox_core::config::Table;
use sqlx::PgConnection;
use sqlx::types::Json;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::order::{NewOrder, Order};
use crate::store;

/// What an earlier request with the same key has done.
pub(crate) struct PreviousUse {
    /// The order that the earlier request placed, in its current state.
    pub order: Order,
    /// Whether the earlier request asked for the same order as the current request.
    pub matches: bool,
}

/// Reserves `key` for the new order `id`. Returns `None` if the key was free, and the caller must
/// then insert the order in the same transaction. Otherwise returns the key's earlier use.
///
/// If two requests with the same key arrive at once, the second `INSERT` waits until the first
/// transaction ends, so only one of the requests places an order.
pub(crate) async fn claim(
    tx: &mut PgConnection,
    key: &str,
    id: Uuid,
    new: &NewOrder,
) -> sqlx::Result<Option<PreviousUse>> {
    // The `DO UPDATE` changes no value. The clause is there because `DO NOTHING` would return no
    // row for a key that exists.
    //
    // The comparison treats a null field like a missing field, because the first request may have
    // been stored by another release, which does not know that field.
    let stored = sqlx::query!(
        r#"
        INSERT INTO idempotency_keys AS stored (key, order_id, request) VALUES ($1, $2, $3)
        ON CONFLICT (key) DO UPDATE SET request = stored.request
        RETURNING order_id, jsonb_strip_nulls(request) = jsonb_strip_nulls($3) AS "matches!"
        "#,
        key,
        id,
        Json(new) as _,
    )
    .fetch_one(&mut *tx)
    .await?;
    if stored.order_id == id {
        return Ok(None);
    }
    let order = store::find(tx, stored.order_id)
        .await?
        .ok_or(sqlx::Error::RowNotFound)?;
    Ok(Some(PreviousUse {
        order,
        matches: stored.matches,
    }))
}

/// Stores the key of an order that a restore has lost, and that is now back in `orders`. Returns the
/// key's other use, if another order has the key too.
///
/// Of two such orders, the newer one keeps the key, because the client was last told of that order.
pub(crate) async fn restore(
    tx: &mut PgConnection,
    key: &str,
    id: Uuid,
    new: &NewOrder,
    created_at: OffsetDateTime,
) -> sqlx::Result<Option<PreviousUse>> {
    let other = claim(tx, key, id, new).await?;
    if other
        .as_ref()
        .is_none_or(|other| other.order.created_at < created_at)
    {
        // With its first time, the key expires when it would have expired without the restore.
        sqlx::query!(
            "UPDATE idempotency_keys SET order_id = $2, request = $3, created_at = $4 WHERE key = $1",
            key,
            id,
            Json(new) as _,
            created_at,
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
