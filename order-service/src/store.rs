//! The statements that read and write the table `orders`.
//!
//! The functions that write take the caller's transaction and never commit, because the order's event
//! must be part of the same transaction.

use std::collections::HashMap;

use outbox_core::{DomainEvent, Error, Transaction, column};
use serde::Serialize;
use sqlx::types::Json;
use sqlx::{PgConnection, PgExecutor};
use time::OffsetDateTime;
use uuid::Uuid;

use crate::events::Money;
use crate::order::{Order, Placement, Status};

/// Inserts a pending order at version 1 for each placement, together with its request's idempotency key.
/// Returns the orders in the same order, with `None` for one whose key or id is taken.
///
/// Every new order is written here, whether it comes from a client, the probe or the repairer.
pub(crate) async fn insert(
    tx: &mut Transaction,
    new: &[Placement<'_>],
) -> Result<Vec<Option<Order>>, Error> {
    // If another transaction has just inserted one of the keys, this statement waits for that
    // transaction, so only one of two requests with the same key places an order. The keys are sorted,
    // because otherwise two transactions could each hold a key that the other waits for.
    //
    // An id is taken only if an operator has inserted a lost order by hand, before the repairer.
    let rows = sqlx::query_as!(
        Order,
        r#"
        WITH new AS (
            SELECT * FROM unnest($1::uuid[], $2::text[], $3::jsonb[], $4::timestamptz[], $5::uuid[], $6::bigint[], $7::text[])
                AS new (id, key, request, placed_at, customer_id, amount, currency)
        ), claimed AS (
            INSERT INTO idempotency_keys (key, order_id, request)
            SELECT key, id, request FROM new WHERE key IS NOT NULL ORDER BY key, id
            ON CONFLICT (key) DO NOTHING
            RETURNING order_id
        )
        INSERT INTO orders (id, customer_id, status, amount, currency, version, created_at, updated_at)
        SELECT id, customer_id, 'pending', amount, currency, 1, coalesce(placed_at, now()), coalesce(placed_at, now())
        FROM new
        WHERE key IS NULL OR id IN (SELECT order_id FROM claimed)
        ON CONFLICT (id) DO NOTHING
        RETURNING id, customer_id, status AS "status: Status", (amount, currency) AS "total!: Money", version, created_at, updated_at
        "#,
        &column(new, |new| new.event.order_id),
        &column(new, |new| new.request.map(|it| &it.key)) as _,
        &column(new, |new| new.request.map(|it| Json(&it.order))) as _,
        &column(new, |new| new.placed_at) as _,
        &column(new, |new| new.event.customer_id),
        &column(new, |new| new.event.total.amount),
        &column(new, |new| &new.event.total.currency) as _,
    )
    .fetch_all(&mut **tx)
    .await?;
    // Add a rule: write what else belongs to the orders in `rows` here, such as their stock or a
    // timeout. The repairer then makes those writes again too, so refuse no order in this function.
    outbox_core::crash_point!("order.after_insert");
    let mut rows: HashMap<Uuid, Order> = rows.into_iter().map(|row| (row.id, row)).collect();
    let orders = new.iter().map(|new| rows.remove(&new.event.order_id));
    Ok(orders.collect())
}

/// Stores the transition of an order that [`lock`] has returned, and appends the transition's event. The
/// order's new version becomes the event's sequence.
pub(crate) async fn save(
    tx: &mut Transaction,
    order: &mut Order,
    event: &(impl DomainEvent + Serialize),
) -> Result<(), Error> {
    order.updated_at = update(tx, order).await?;
    tx.append(order.id, order.version, event)?;
    Ok(())
}

/// Writes an order's status and version without an event, and returns its new `updated_at`. Every change
/// of an order is written here, whether it comes from a route, a handler or the repairer.
pub(crate) async fn update(tx: &mut Transaction, order: &Order) -> sqlx::Result<OffsetDateTime> {
    // Add a rule: write what follows from the transition here, such as the stock that comes back.
    sqlx::query_scalar!(
        "UPDATE orders SET status = $2, version = $3, updated_at = now() WHERE id = $1 RETURNING updated_at",
        order.id,
        order.status as Status,
        order.version,
    )
    .fetch_one(&mut **tx)
    .await
}

pub(crate) async fn find(db: impl PgExecutor<'_>, id: Uuid) -> sqlx::Result<Option<Order>> {
    sqlx::query_as!(
        Order,
        r#"
        SELECT id, customer_id, status AS "status: Status", (amount, currency) AS "total!: Money", version, created_at, updated_at
        FROM orders
        WHERE id = $1
        "#,
        id,
    )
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
        Order,
        r#"
        SELECT id, customer_id, status AS "status: Status", (amount, currency) AS "total!: Money", version, created_at, updated_at
        FROM orders
        WHERE id = $1
        FOR UPDATE
        "#,
        id,
    )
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
/// `orders` has an index by customer, an index by status and an index by time alone. One prepared plan
/// cannot choose among them, so each has a branch here, and only the branch that fits the filter runs.
/// With a plain `status = $2`, that plan could search the index by time, and read all of it for a rare status.
pub(crate) async fn list(
    db: impl PgExecutor<'_>,
    filter: &Filter,
    from: Cursor,
    limit: i64,
) -> sqlx::Result<Vec<Order>> {
    sqlx::query_as!(
        Order,
        r#"
        WITH older AS NOT MATERIALIZED (SELECT * FROM orders WHERE (created_at, id) < ($3, $4))
        SELECT id AS "id!", customer_id AS "customer_id!", status AS "status!: Status", (amount, currency) AS "total!: Money",
               version AS "version!", created_at AS "created_at!", updated_at AS "updated_at!"
        FROM (
            (SELECT * FROM older WHERE customer_id = $1 AND ($2::text IS NULL OR status = $2) ORDER BY created_at DESC, id DESC LIMIT $5)
            UNION ALL (SELECT * FROM older WHERE $1 IS NULL AND $2 IS NOT NULL AND status = ANY (ARRAY[$2])
                       ORDER BY status, created_at DESC, id DESC LIMIT $5)
            UNION ALL (SELECT * FROM older WHERE $1 IS NULL AND $2 IS NULL ORDER BY created_at DESC, id DESC LIMIT $5)
        ) page
        ORDER BY created_at DESC, id DESC
        "#,
        filter.customer_id,
        filter.status as Option<Status>,
        from.created_at,
        from.id,
        limit,
    )
    .fetch_all(db)
    .await
}
