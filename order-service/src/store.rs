//! The statements that read and write the table `orders`.
//!
//! The functions that write take the caller's transaction and never commit, because the caller must
//! append the order's event to the same transaction.

use sqlx::{PgConnection, PgExecutor, PgPool};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::order::{NewOrder, Order, Status};

/// A row of `orders`. `query_as!` fills only flat structs, so the row cannot be read straight into
/// an `Order`, whose total is nested.
pub(crate) struct Row {
    pub id: Uuid,
    pub customer_id: Uuid,
    pub status: Status,
    pub amount: i64,
    pub currency: String,
    pub version: i64,
    pub created_at: OffsetDateTime,
    pub updated_at: OffsetDateTime,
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
    outbox_core::crash_point!("order.after_insert");
    Ok(Order::new(id, new, created_at))
}

/// Saves an order that [`lock`] has returned, and returns its new `updated_at`.
pub(crate) async fn update(tx: &mut PgConnection, order: &Order) -> sqlx::Result<OffsetDateTime> {
    sqlx::query_scalar!(
        "UPDATE orders SET status = $2, version = $3, updated_at = now() WHERE id = $1 RETURNING updated_at",
        order.id,
        order.status as Status,
        order.version,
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

/// Reads an order, and locks its row until the transaction ends.
///
/// The lock makes concurrent changes of one order take turns. Without the lock, a cancellation and
/// a payment could both read order 42 at version 1, and both try to append event 2. With the lock,
/// the second transaction waits for the first, reads version 2, and decides from the new status. So
/// the events of an order commit in the order of their sequences.
pub(crate) async fn lock(tx: &mut PgConnection, id: Uuid) -> sqlx::Result<Option<Order>> {
    sqlx::query_as!(
        Row,
        r#"
        SELECT id, customer_id, status AS "status: Status", amount, currency, version, created_at, updated_at
        FROM orders
        WHERE id = $1
        FOR UPDATE
        "#,
        id,
    )
    .map(Order::from)
    .fetch_optional(tx)
    .await
}

#[derive(Debug)]
pub(crate) struct Filter {
    pub(crate) customer_id: Option<Uuid>,
    pub(crate) status: Option<Status>,
}

/// A position in the list of orders, for keyset pagination. A page begins after the last order of
/// the previous page, so new orders do not shift the pages as they would with `OFFSET`.
#[derive(Debug, Clone, Copy)]
pub(crate) struct Cursor {
    created_at: OffsetDateTime,
    id: Uuid,
}

impl Cursor {
    /// The position before the newest order, where the first page begins.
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

/// Lists up to `limit` orders after the cursor, newest first.
///
/// `orders` has an index by customer, an index by status and an index by time alone. Each index has
/// its own query here, so that PostgreSQL can keep a separate plan for each index.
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
