//! The commands that change an order. The way of an event begins here.
//!
//! A command must both change the order and tell other services about the change. If the command
//! committed first and then published to the broker, a crash between the two steps would leave an
//! order for which nobody is ever charged. So a command never talks to the broker. The command
//! appends its event to the *outbox*, a table in the same database, in the transaction that changes
//! the order. A background task, the *relay*, publishes the event after the commit.

use outbox_core::{BoxError, EventContext, Outbox};
use service_kit::http::Caller;
use uuid::Uuid;

use crate::events::Money;
use crate::order::{CancelError, NewOrder, Order};
use crate::{idempotency, store};

/// Stores a new order and its event `OrderCreated`, which commit together or not at all.
///
/// If an earlier request has used the same idempotency key, nothing is stored, and the result is
/// the order of that earlier request.
///
/// # Errors
/// `KeyMismatch` if the earlier request with this key asked for a different order. `Transaction`
/// if the order cannot be stored.
pub async fn place_order(outbox: &Outbox, request: &Request) -> Result<Placed, OrderError> {
    let key = &request.key;
    let mut tx = outbox.begin_new(&request.context).await?;
    if let Some(earlier) = idempotency::claim(&mut tx, key, request.id, &request.order).await? {
        return if earlier.matches {
            Ok(Placed::Replayed(earlier.order))
        } else {
            Err(OrderError::KeyMismatch)
        };
    }
    let order = store::insert(&mut tx, request.id, &request.order).await?;
    tx.append(order.id, order.version, &order.created(&request.order, key))?;
    tx.commit().await?;
    Ok(Placed::New(order))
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
        order.updated_at = store::update(&mut tx, &order).await?;
        tx.append(order.id, order.version, &cancelled)?;
        tx.commit().await?;
    }
    Ok(order)
}

/// A client's request to place an order.
#[derive(Debug, Clone)]
pub struct Request {
    /// The id that the order gets, unless the request turns out to be a repeat.
    pub id: Uuid,
    pub order: NewOrder,
    /// The client's `Idempotency-Key`, prefixed with the caller's id if authentication is on.
    pub key: String,
    /// The request's correlation id and trace context, which the event carries to other services.
    pub context: EventContext,
}

#[derive(Debug)]
pub enum Placed {
    New(Order),
    /// An earlier request with the same key placed the order.
    Replayed(Order),
}

#[derive(Debug, thiserror::Error)]
pub enum OrderError {
    #[error("there is no such order")]
    NotFound,
    #[error(transparent)]
    CannotCancel(#[from] CancelError),
    #[error("the Idempotency-Key was used for another request")]
    KeyMismatch,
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
/// A database that answers `SELECT 1` may still refuse writes or lack a table. So the probe runs
/// the statements with which both commands write, and then rolls back.
pub async fn probe(outbox: Outbox) -> Result<(), BoxError> {
    let id = Uuid::now_v7();
    let key = id.to_string();
    let total = Money {
        amount: 1,
        currency: "EUR".to_owned(),
    };
    let new = NewOrder {
        customer_id: Uuid::nil(),
        total,
        payment_method: None,
    };
    let mut tx = outbox.begin_new(&EventContext::new("probe")).await?;
    idempotency::claim(&mut tx, &key, id, &new).await?;
    let order = store::insert(&mut tx, id, &new).await?;
    tx.append(order.id, order.version, &order.created(&new, &key))?;
    store::update(&mut tx, &order).await?;
    Ok(tx.dry_run().await?)
}
