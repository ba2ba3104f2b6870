//! The SQL of `orders`.

use sqlx::{PgConnection, PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::order::{NewOrder, Order, Status};

struct Row {
    id: Uuid,
    customer_id: Uuid,
    status: Status,
    amount: i64,
    currency: String,
    version: i64,
    created_at: OffsetDateTime,
    updated_at: OffsetDateTime,
}

impl From<Row> for Order {
    fn from(row: Row) -> Self {
        Self {
            id: row.id,
            customer_id: row.customer_id,
            status: row.status,
            total: Money {
                amount: row.amount,
                currency: row.currency,
            },
            version: row.version,
            created_at: row.created_at,
            updated_at: row.updated_at,
        }
    }
}

/// Inserts a pending order at version 1.
pub(crate) async fn insert(tx: &mut PgConnection, id: Uuid, new: &NewOrder) -> sqlx::Result<Order> {
    let created_at = sqlx::query_scalar!(
        r#"
        INSERT INTO orders (id, customer_id, status, amount, currency, version)
        VALUES ($1, $2, 'pending', $3, $4, 1)
        RETURNING created_at
        "#,
        id,
        new.customer_id,
        new.total.amount,
        new.total.currency,
    )
    .fetch_one(tx)
    .await?;
    outbox_core::crash_point!("order.after_update");
    Ok(Order::new(id, new, created_at))
}

/// Saves the locked orders that changed, and returns `updated_at`.
pub(crate) async fn update(
    tx: &mut PgConnection,
    orders: &[Order],
) -> sqlx::Result<OffsetDateTime> {
    let ids: Vec<Uuid> = orders.iter().map(|order| order.id).collect();
    let statuses: Vec<Status> = orders.iter().map(|order| order.status).collect();
    let versions: Vec<i64> = orders.iter().map(|order| order.version).collect();
    // No join, whose cached plan could read the whole table.
    sqlx::query_scalar!(
        r#"
        WITH saved AS (
            UPDATE orders
            SET status = ($2::text[])[array_position($1, id)], version = $3[array_position($1, id)],
                updated_at = now()
            WHERE id = ANY ($1::uuid[]) AND version < ($3::bigint[])[array_position($1, id)]
        )
        SELECT now() AS "updated_at!"
        "#,
        &ids,
        &statuses as &[Status],
        &versions,
    )
    .fetch_one(tx)
    .await
}

pub(crate) async fn find(db: impl PgExecutor<'_>, id: Uuid) -> sqlx::Result<Option<Order>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
        FROM orders
        WHERE id = $1
        "#,
        id,
    )
    .map(Order::from)
    .fetch_optional(db)
    .await
}

/// Locks the orders that exist, in id order to prevent deadlocks.
pub(crate) async fn lock(tx: &mut PgConnection, ids: &[Uuid]) -> sqlx::Result<Vec<Order>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
        FROM orders
        WHERE id = ANY ($1)
        ORDER BY id
        FOR UPDATE
        "#,
        ids,
    )
    .map(Order::from)
    .fetch_all(tx)
    .await
}

#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) customer_id: Option<Uuid>,
    pub(crate) status: Option<Status>,
}

/// A keyset pagination cursor.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cursor {
    created_at: OffsetDateTime,
    id: Uuid,
}

impl Cursor {
    /// Before the newest order.
    pub(crate) const START: Self = Self {
        created_at: time::macros::datetime!(9999-12-31 0:00 UTC),
        id: Uuid::max(),
    };

    pub(crate) fn after(order: Order) -> Self {
        Self {
            created_at: order.created_at,
            id: order.id,
        }
    }
}

/// Lists orders after the cursor, newest first. Each index has its own query, and so its own plan.
pub(crate) async fn list(
    db: &PgPool,
    filter: &Filter,
    from: Cursor,
    limit: i64,
) -> sqlx::Result<Vec<Order>> {
    match (filter.customer_id, filter.status) {
        (Some(customer_id), status) => {
            sqlx::query_as!(
                Row,
                r#"
                SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
                FROM orders
                WHERE customer_id = $1 AND ($2::text IS NULL OR status = $2) AND (created_at, id) < ($3, $4)
                ORDER BY created_at DESC, id DESC
                LIMIT $5
                "#,
                customer_id,
                status as Option<Status>,
                from.created_at,
                from.id,
                limit,
            )
            .map(Order::from)
            .fetch_all(db)
            .await
        }
        (None, Some(status)) => {
            sqlx::query_as!(
                Row,
                r#"
                SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
                FROM orders
                WHERE status = $1 AND (created_at, id) < ($2, $3)
                ORDER BY created_at DESC, id DESC
                LIMIT $4
                "#,
                status as Status,
                from.created_at,
                from.id,
                limit,
            )
            .map(Order::from)
            .fetch_all(db)
            .await
        }
        (None, None) => {
            sqlx::query_as!(
                Row,
                r#"
                SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
                FROM orders
                WHERE (created_at, id) < ($1, $2)
                ORDER BY created_at DESC, id DESC
                LIMIT $3
                "#,
                from.created_at,
                from.id,
                limit,
            )
            .map(Order::from)
            .fetch_all(db)
            .await
        }
    }
}
