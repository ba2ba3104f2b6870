//! Group commit, an optional wrapper around [`place_order`]: concurrent orders share one
//! transaction, because a commit costs more than an order. `GROUP_COMMIT=on` enables it. It also
//! marks many orders as paid with two statements. To remove it, delete this file, that setting, and
//! their uses in `http.rs` and `lib.rs`.

use std::collections::HashMap;

use outbox_core::db::{Batcher, DbErrorClass, with_db_timeout};
use outbox_core::{AppendError, Handler, HandlerError, Outbox, Received, Transaction};
use service_kit::http::Problem;
use sqlx::types::Json;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::commands::{Placed, Request, place_order};
use crate::handler::{PaymentCaptured, PaymentEventHandler, not_found};
use crate::order::{Order, Status};
use crate::store::Row;

pub struct GroupCommit {
    outbox: Outbox,
    batcher: Batcher<Request, Result<Option<Order>, Problem>>,
}

impl GroupCommit {
    pub fn new(outbox: Outbox) -> Self {
        let shared = outbox.clone();
        let batcher = Batcher::spawn(move |requests: Vec<Request>| {
            let outbox = shared.clone();
            async move {
                match with_db_timeout(place_batch(&outbox, &requests)).await {
                    Ok(mut orders) => requests
                        .iter()
                        .map(|request| Ok(orders.remove(&request.id)))
                        .collect(),
                    Err(error) => requests
                        .iter()
                        .map(|_| Err(Problem::internal(&error)))
                        .collect(),
                }
            }
        });
        Self { outbox, batcher }
    }

    pub async fn place_order(&self, request: Request) -> Result<Placed, Problem> {
        match self
            .batcher
            .submit(request.clone())
            .await
            .ok_or(sqlx::Error::WorkerCrashed)??
        {
            Some(order) => Ok(Placed::New(order)),
            None => Ok(place_order(&self.outbox, &request).await?),
        }
    }
}

/// Returns the new orders. The others need their own transaction: their key is known, or one order
/// has failed the batch. If the database or the pool is at fault, the whole batch fails, because
/// more transactions would only add to the overload.
async fn place_batch(
    outbox: &Outbox,
    requests: &[Request],
) -> Result<HashMap<Uuid, Order>, AppendError> {
    let mut orders = HashMap::new();
    let mut tx = outbox.begin(&requests[0].context).await?;
    let inserted = match insert_batch(&mut tx, requests).await {
        Ok(inserted) => inserted,
        Err(error) if DbErrorClass::of(&error) == Some(DbErrorClass::Unavailable) => {
            return Err(error.into());
        }
        Err(_) => return Ok(orders),
    };
    outbox_core::crash_point!("order.after_update");
    for request in requests {
        let Some(created_at) = inserted.get(&request.id) else {
            continue;
        };
        let order = Order::new(request.id, &request.order, *created_at);
        tx.with_context(&request.context).append(
            order.id,
            order.version,
            &order.created(&request.order),
        )?;
        orders.insert(order.id, order);
    }
    tx.commit().await?;
    Ok(orders)
}

/// Inserts the orders whose key is new, and returns their creation times.
async fn insert_batch(
    tx: &mut Transaction,
    requests: &[Request],
) -> sqlx::Result<HashMap<Uuid, OffsetDateTime>> {
    let ids: Vec<Uuid> = requests.iter().map(|request| request.id).collect();
    let keys: Vec<Option<&str>> = requests
        .iter()
        .map(|request| request.key.as_deref())
        .collect();
    let orders: Vec<_> = requests
        .iter()
        .map(|request| Json(&request.order))
        .collect();
    if keys.iter().any(Option::is_some) {
        // If another transaction holds a key, only the order with this key must wait for it.
        sqlx::query!("SET LOCAL lock_timeout = '100ms'")
            .execute(&mut **tx)
            .await?;
    }
    // Keys are inserted in order, so that two batches cannot deadlock.
    let rows = sqlx::query!(
        r#"
        WITH new AS (
            SELECT * FROM unnest($1::uuid[], $2::text[], $3::jsonb[]) AS new (id, key, request)
        ), claimed AS (
            INSERT INTO idempotency_keys (order_id, key, request)
            SELECT * FROM new WHERE key IS NOT NULL ORDER BY key
            ON CONFLICT DO NOTHING
            RETURNING order_id
        )
        INSERT INTO orders (id, customer_id, status, amount, currency, version)
        SELECT id, (request ->> 'customer_id')::uuid, 'pending',
               (request #> '{total,amount}')::bigint, request #>> '{total,currency}', 1
        FROM new
        WHERE key IS NULL OR id IN (SELECT order_id FROM claimed)
        RETURNING id, created_at
        "#,
        &ids,
        &keys as &[Option<&str>],
        &orders as _,
    )
    .fetch_all(&mut **tx)
    .await?;
    Ok(rows
        .into_iter()
        .map(|row| (row.id, row.created_at))
        .collect())
}

/// [`PaymentEventHandler`] with two statements for all payments that share a commit, in place of
/// two for each.
pub struct BatchedPayments;

impl Handler<PaymentCaptured> for BatchedPayments {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentCaptured>,
    ) -> Result<(), HandlerError> {
        PaymentEventHandler.handle(tx, event).await
    }

    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[&Received<PaymentCaptured>],
    ) -> Result<(), HandlerError> {
        let ids: Vec<Uuid> = events.iter().map(|event| event.data.order_id).collect();
        let mut orders = lock_batch(tx, &ids).await?;
        for Received { envelope, data, .. } in events {
            let order = orders
                .iter_mut()
                .find(|order| order.id == data.order_id)
                .ok_or_else(|| not_found(data.order_id))?;
            if let Some(paid) = order.pay(data.payment_id) {
                tx.with_context(&envelope.context)
                    .append(order.id, order.version, &paid)?;
            }
        }
        update_batch(tx, &orders).await?;
        Ok(())
    }
}

/// Locks the orders that exist. It locks them in the order of their ids, so that two batches cannot
/// deadlock.
async fn lock_batch(tx: &mut Transaction, ids: &[Uuid]) -> sqlx::Result<Vec<Order>> {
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
    .fetch_all(&mut **tx)
    .await
}

/// Saves those of the locked orders whose version has risen.
async fn update_batch(tx: &mut Transaction, orders: &[Order]) -> sqlx::Result<()> {
    let ids: Vec<Uuid> = orders.iter().map(|order| order.id).collect();
    let statuses: Vec<Status> = orders.iter().map(|order| order.status).collect();
    let versions: Vec<i64> = orders.iter().map(|order| order.version).collect();
    // No join, whose cached plan could read the whole table.
    sqlx::query!(
        r#"
        UPDATE orders
        SET status = ($2::text[])[array_position($1, id)], version = $3[array_position($1, id)],
            updated_at = now()
        WHERE id = ANY ($1::uuid[]) AND version < ($3::bigint[])[array_position($1, id)]
        "#,
        &ids,
        &statuses as &[Status],
        &versions,
    )
    .execute(&mut **tx)
    .await?;
    Ok(())
}
