//! Group commit, an optional optimisation that `GROUP_COMMIT=on` enables. You can read the rest of
//! the service without this file.
//!
//! A commit costs more than the statements of one order, so this module saves work in two places:
//!
//! - `GroupCommit` wraps [`place_order`], and lets concurrent requests share one transaction. Each
//!   order still commits together with its event.
//! - `BatchedPayments` marks many orders as paid with two statements.
//!
//! To remove group commit, delete this file, the setting in `config.rs`, and the one `match` on that
//! setting in `lib.rs`.
//!
//! `Batcher` and `DbErrorClass` are internals of outbox-core, which any release may change. So if you
//! copy this file, you may have to adapt it when you update the library.

use std::collections::HashMap;
use std::sync::Arc;

use axum::extract::{Extension, State};
use axum::handler::Handler as _;
use axum::http::{HeaderMap, Method};
use axum::middleware::{Next, from_fn};
use axum::response::Response;
use outbox_core::db::{Batcher, DbErrorClass};
use outbox_core::{
    EventContext, Handler, HandlerError, Outbox, Received, Transaction, with_db_timeout,
};
use service_kit::AppState;
use service_kit::http::{Caller, JsonBody, NoParameters, Problem, run_detached};
use sqlx::types::Json;
use time::OffsetDateTime;
use utoipa_axum::router::OpenApiRouter;
use uuid::Uuid;

use crate::commands::{Placed, Request, place_order};
use crate::handler::{PaymentCaptured, PaymentEventHandler, not_found};
use crate::http;
use crate::new_order::OrderBody;
use crate::order::{Order, Status};
use crate::store::Row;

/// Returns the ordinary routes, except that `POST /orders` goes to [`place_in_group`].
pub fn routes(state: &AppState) -> OpenApiRouter {
    let shared = (
        state.clone(),
        Arc::new(GroupCommit::new(state.outbox.clone())),
    );
    let divert = move |request: axum::extract::Request, ordinary: Next| {
        let shared = shared.clone();
        async move {
            if request.method() == Method::POST && request.uri().path() == "/orders" {
                place_in_group.call(request, shared).await
            } else {
                ordinary.run(request).await
            }
        }
    };
    http::routes(state).route_layer(from_fn(divert))
}

async fn place_in_group(
    State((state, group)): State<(AppState, Arc<GroupCommit>)>,
    Extension(context): Extension<EventContext>,
    caller: Caller,
    _: NoParameters,
    headers: HeaderMap,
    JsonBody(body): JsonBody<OrderBody>,
) -> Result<Response, Problem> {
    let request = http::to_request(body, &headers, caller, context)?;
    let placed = run_detached(
        &state.tasks,
        async move { group.place_order(request).await },
    )
    .await?;
    Ok(http::to_response(placed))
}

/// Collects concurrent requests into groups, and places each group in one transaction.
pub struct GroupCommit {
    outbox: Outbox,
    batcher: Batcher<Request, InGroup, outbox_core::Error>,
}

/// What the shared transaction has done with one request.
enum InGroup {
    Placed(Order),
    /// The order is not placed, either because the request's idempotency key is already in use, or
    /// because some order of the group made the shared statement fail. The ordinary `place_order`
    /// deals with both cases.
    NeedsOwnTransaction,
}

impl GroupCommit {
    pub fn new(outbox: Outbox) -> Self {
        let shared = outbox.clone();
        let batcher = Batcher::spawn(move |requests: Vec<Request>| {
            let outbox = shared.clone();
            async move { with_db_timeout(place_batch(&outbox, &requests)).await }
        });
        Self { outbox, batcher }
    }

    pub async fn place_order(&self, request: Request) -> Result<Placed, Problem> {
        match self.batcher.submit(request.clone()).await {
            Ok(InGroup::Placed(order)) => Ok(Placed::New(order)),
            Ok(InGroup::NeedsOwnTransaction) => Ok(place_order(&self.outbox, &request).await?),
            Err(error) => Err(Problem::internal(&error)),
        }
    }
}

/// Places the orders in one transaction. Returns one result for each request, in the order of
/// `requests`.
async fn place_batch(
    outbox: &Outbox,
    requests: &[Request],
) -> Result<Vec<InGroup>, outbox_core::Error> {
    let mut tx = outbox.begin_new(&requests[0].context).await?;
    let inserted = match insert_batch(&mut tx, requests).await {
        Ok(inserted) => inserted,
        // The database is down or overloaded. All requests of the group fail, because a further
        // transaction for each request would only add to the load.
        Err(error) if DbErrorClass::of(&error) == Some(DbErrorClass::Unavailable) => {
            return Err(error.into());
        }
        // One of the orders is at fault, but the error does not say which. Each order is tried
        // again in its own transaction, so that only the faulty order fails.
        Err(_) => {
            return Ok(requests
                .iter()
                .map(|_| InGroup::NeedsOwnTransaction)
                .collect());
        }
    };
    outbox_core::crash_point!("order.after_insert");
    let mut results = Vec::new();
    for request in requests {
        let Some(created_at) = inserted.get(&request.id) else {
            results.push(InGroup::NeedsOwnTransaction);
            continue;
        };
        let order = Order::new(request.id, &request.order, *created_at);
        let created = order.created(&request.order, &request.key);
        tx.with_context(&request.context)
            .append(order.id, order.version, &created)?;
        results.push(InGroup::Placed(order));
    }
    tx.commit().await?;
    Ok(results)
}

/// Inserts the orders that have a new idempotency key. Returns the creation time of each inserted
/// order, by the order's id.
async fn insert_batch(
    tx: &mut Transaction,
    requests: &[Request],
) -> sqlx::Result<HashMap<Uuid, OffsetDateTime>> {
    let ids: Vec<Uuid> = requests.iter().map(|request| request.id).collect();
    let keys: Vec<&str> = requests.iter().map(|request| &*request.key).collect();
    let orders: Vec<_> = requests
        .iter()
        .map(|request| Json(&request.order))
        .collect();
    // If another transaction holds one of the keys, the whole group would wait for that transaction.
    // With this timeout the shared statement fails instead, and each order gets its own transaction,
    // so only the order with that key keeps waiting.
    sqlx::query!("SET LOCAL lock_timeout = '100ms'")
        .execute(&mut **tx)
        .await?;
    // The keys are inserted in sorted order. Otherwise one group could hold key A and wait for key
    // B, while another group holds B and waits for A, which is a deadlock.
    let rows = sqlx::query!(
        r#"
        WITH new AS (
            SELECT * FROM unnest($1::uuid[], $2::text[], $3::jsonb[]) AS new (id, key, request)
        ), claimed AS (
            INSERT INTO idempotency_keys (order_id, key, request)
            SELECT * FROM new ORDER BY key
            ON CONFLICT DO NOTHING
            RETURNING order_id
        )
        INSERT INTO orders (id, customer_id, status, amount, currency, version)
        SELECT id, (request ->> 'customer_id')::uuid, 'pending',
               (request #> '{total,amount}')::bigint, request #>> '{total,currency}', 1
        FROM new
        WHERE id IN (SELECT order_id FROM claimed)
        RETURNING id, created_at
        "#,
        &ids,
        &keys as &[&str],
        &orders as _,
    )
    .fetch_all(&mut **tx)
    .await?;
    Ok(rows
        .into_iter()
        .map(|row| (row.id, row.created_at))
        .collect())
}

/// Has the same effect as [`PaymentEventHandler`], with fewer statements. If ten `PaymentCaptured`
/// events share a commit, this handler locks and updates their orders with two statements instead
/// of twenty.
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

/// Reads and locks those of the orders that exist. The rows are locked in the order of their ids,
/// so that two batches with the same orders cannot deadlock.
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

/// Saves the locked orders whose version has risen. An order that did not change, such as a
/// cancelled order, keeps its `updated_at`.
async fn update_batch(tx: &mut Transaction, orders: &[Order]) -> sqlx::Result<()> {
    let ids: Vec<Uuid> = orders.iter().map(|order| order.id).collect();
    let statuses: Vec<Status> = orders.iter().map(|order| order.status).collect();
    let versions: Vec<i64> = orders.iter().map(|order| order.version).collect();
    // A join with the arrays would be easier to read than `array_position`, but PostgreSQL could
    // cache a plan for that join which reads the whole table.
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
