//! The commands that change an order. Events originate here.
//!
//! A command must both change the order and tell other services about the change. If the command
//! committed first and then published to the broker, a crash between the two steps would leave an
//! order for which nobody is ever charged. So a command never talks to the broker. The command
//! appends its event to the *outbox*, a table in the same database, in the transaction that changes
//! the order. A background task, the *relay*, publishes the event after the commit.

use outbox_core::{BoxError, EventContext, Outbox, column};
use service_kit::http::Caller;
use uuid::Uuid;

use crate::events::Money;
use crate::new_order::{NewOrder, Total};
use crate::order::{CancelError, Order, Request};
use crate::store;

/// Stores new orders and their events `OrderCreated`, which commit together or not at all. Returns
/// the order of each request, or `None` if an earlier request has used its idempotency key.
///
/// `requests` has one request, or several that have arrived at the same time. If this function fails
/// for several, [`GroupCommit`](outbox_core::GroupCommit) calls it again for each request alone. So to
/// refuse one order, just return an error.
///
/// # Errors
/// `Transaction` if the orders cannot be stored.
pub async fn place_orders(
    outbox: &Outbox,
    requests: &[Request],
) -> Result<Vec<Option<Order>>, OrderError> {
    let mut tx = outbox.begin_new(&EventContext::new("new-orders")).await?;
    // Add a rule: decide here which orders you take. The repairer does not come this way.
    let placements = column(requests, |request| request.at_price(request.order.price()));
    let orders = store::insert(&mut tx, &placements).await?;
    for (placement, order) in placements.iter().zip(&orders) {
        let Some(order) = order else { continue }; // a repeated request
        tx.with_context(placement.context);
        tx.append(order.id, order.version, &placement.event)?;
    }
    tx.commit().await?;
    Ok(orders)
}

/// Cancels the order and appends `OrderCancelled`. An order that is already cancelled or refunded
/// is returned unchanged, so a client can safely repeat the request.
///
/// The order's new version becomes the event's *sequence*, which is the event's position among the
/// events of this order. For example, if order 42 is paid and at version 2, then `OrderCancelled`
/// is event 3 of order 42.
///
/// # Errors
/// `NotFound` if the caller has no order with this id, and `CannotCancel` if the order's status
/// forbids a cancellation. `Transaction` if the change cannot be stored.
pub async fn cancel_order(
    outbox: &Outbox,
    id: Uuid,
    caller: Caller,
    context: &EventContext,
) -> Result<Order, OrderError> {
    let mut tx = outbox.begin(context).await?;
    let mut order = store::lock(&mut tx, id)
        .await?
        .filter(|order| caller.may_access(order.customer_id))
        .ok_or(OrderError::NotFound)?;
    if let Some(cancelled) = order.cancel()? {
        store::save(&mut tx, &mut order, &cancelled).await?;
        tx.commit().await?;
    }
    Ok(order)
}

#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error("there is no such order")]
    NotFound,
    #[error(transparent)]
    CannotCancel(#[from] CancelError),
    #[error("the Idempotency-Key was used for another request; choose a new key for each order")]
    KeyMismatch,
    #[error("the Idempotency-Key has expired just now; a retry places a new order")]
    KeyExpired,
    #[error(transparent)]
    Transaction(#[from] outbox_core::Error),
}

impl From<sqlx::Error> for OrderError {
    fn from(error: sqlx::Error) -> Self {
        Self::Transaction(error.into())
    }
}

/// The readiness probe, which tells whether this instance can take orders.
///
/// A database that answers `SELECT 1` may still refuse writes or lack a table. So the probe makes the
/// writes of both commands, and then rolls back. It leaves out the rules that refuse an order, because
/// an instance must stay ready while, for example, the shop is sold out.
pub async fn probe(outbox: Outbox) -> Result<(), BoxError> {
    let total = Money {
        amount: 1,
        currency: "EUR".to_owned(),
    };
    let order = NewOrder {
        customer_id: Uuid::nil(),
        total: Total {
            amount: 1,
            currency: "EUR".to_owned(),
        },
        payment_method: None,
    };
    let key = Uuid::now_v7().to_string();
    let request = Request::new(order, key, EventContext::new("probe"));
    let placements = [request.at_price(total)];
    let mut tx = outbox.begin_new(&request.context).await?;
    let order = store::insert(&mut tx, &placements).await?.pop().flatten();
    let order = order.ok_or("the order was not stored")?;
    tx.append(order.id, order.version, &placements[0].event)?;
    store::update(&mut tx, &order).await?;
    Ok(tx.dry_run().await?)
}
