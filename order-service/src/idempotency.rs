//! Idempotency keys, which make `POST /orders` safe to retry.

use std::time::Duration;

use outbox_core::config::Table;
use sqlx::PgConnection;
use sqlx::types::Json;
use uuid::Uuid;

use crate::order::{NewOrder, Order};
use crate::store;

/// The first use of a key.
pub(crate) struct PreviousUse {
    pub order: Order,
    /// Whether both requests are equal.
    pub matches: bool,
}

/// Stores `key` for the order `id`, or returns its earlier use. It waits for a concurrent
/// transaction with the same key, so that only one of them places an order.
pub(crate) async fn claim(
    tx: &mut PgConnection,
    key: &str,
    id: Uuid,
    new: &NewOrder,
) -> sqlx::Result<Option<PreviousUse>> {
    // DO NOTHING would return no row. A null field equals a missing one, because another release
    // may not know it.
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

/// Deletes keys after `age`. A retry then places a new order.
pub(crate) fn old_keys(age: Duration) -> Table {
    Table {
        name: "idempotency_keys",
        since: "created_at",
        delete: DELETE_OLD_KEYS,
        age,
    }
}

const DELETE_OLD_KEYS: &str = "
DELETE FROM idempotency_keys USING (
    SELECT key FROM idempotency_keys
    WHERE created_at < now() - $1::interval
    ORDER BY created_at
    LIMIT $2
    FOR UPDATE SKIP LOCKED
) old
WHERE idempotency_keys.key = old.key";
