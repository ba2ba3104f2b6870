//! The SQL of `orders`.

use sqlx::{PgConnection, PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::order::{NewOrder, Order, Status};

/// A row of `orders`.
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
            total: Money { amount: row.amount, currency: row.currency },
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

/// Saves those of the locked orders that have changed. Returns the time of the change.
pub(crate) async fn update(tx: &mut PgConnection, orders: &[Order]) -> Result<OffsetDateTime, sqlx::Error> {
    let ids: Vec<Uuid> = orders.iter().map(|order| order.id).collect();
    let statuses: Vec<Status> = orders.iter().map(|order| order.status).collect();
    let versions: Vec<i64> = orders.iter().map(|order| order.version).collect();
    // No join, whose cached plan could read the whole table.
    let updated_at = sqlx::query_scalar!(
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
    );
    updated_at.fetch_one(tx).await
}

/// Finds an order.
pub(crate) async fn find(db: impl PgExecutor<'_>, id: Uuid) -> Result<Option<Order>, sqlx::Error> {
    let row = sqlx::query_as!(
        Row,
        r#"
        SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
        FROM orders
        WHERE id = $1
        "#,
        id,
    );
    row.map(Order::from).fetch_optional(db).await
}

/// Locks those of these orders that exist, until the end of the transaction. In the order of their ids: two transactions that
/// lock several take turns and cannot deadlock.
pub(crate) async fn lock(tx: &mut PgConnection, ids: &[Uuid]) -> Result<Vec<Order>, sqlx::Error> {
    let rows = sqlx::query_as!(
        Row,
        r#"
        SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
        FROM orders
        WHERE id = ANY ($1)
        ORDER BY id
        FOR UPDATE
        "#,
        ids,
    );
    rows.map(Order::from).fetch_all(tx).await
}

/// Which orders a list shows.
#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) customer_id: Option<Uuid>,
    pub(crate) status: Option<Status>,
}

/// The place in a list, newest first, after which a page begins.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cursor {
    created_at: OffsetDateTime,
    id: Uuid,
}

impl Cursor {
    /// Before the newest order.
    pub(crate) const START: Self = Self { created_at: time::macros::datetime!(9999-12-31 0:00 UTC), id: Uuid::max() };

    pub(crate) fn after(order: Order) -> Self {
        Self { created_at: order.created_at, id: order.id }
    }
}

/// Lists up to `limit` orders after the cursor, newest first. One query for each index, so that PostgreSQL plans
/// each query for its index.
pub(crate) async fn list(db: &PgPool, filter: &Filter, from: Cursor, limit: i64) -> Result<Vec<Order>, sqlx::Error> {
    match (filter.customer_id, filter.status) {
        (Some(customer_id), status) => {
            let rows = sqlx::query_as!(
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
            );
            rows.map(Order::from).fetch_all(db).await
        }
        (None, Some(status)) => {
            let rows = sqlx::query_as!(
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
            );
            rows.map(Order::from).fetch_all(db).await
        }
        (None, None) => {
            let rows = sqlx::query_as!(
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
            );
            rows.map(Order::from).fetch_all(db).await
        }
    }
}
