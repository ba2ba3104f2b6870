//! Order commands. Each function commits a change and its event in one transaction: the
//! transactional outbox.

use outbox_core::{AppendError, BoxError, EventContext, Outbox};
use uuid::Uuid;

use crate::events::Money;
use crate::order::{NewOrder, Order, Status};
use crate::{idempotency, store};

pub async fn place_order(outbox: &Outbox, request: &Request) -> Result<Placed, OrderError> {
    let mut tx = outbox.begin(&request.context).await?;
    if let Some(key) = &request.key
        && let Some(earlier) = idempotency::claim(&mut tx, key, request.id, &request.order).await?
    {
        return if earlier.matches {
            Ok(Placed::Replayed(earlier.order))
        } else {
            Err(OrderError::KeyMismatch)
        };
    }
    let order = store::insert(&mut tx, request.id, &request.order).await?;
    tx.append(order.id, order.version, &order.created(&request.order))?;
    tx.commit().await?;
    Ok(Placed::New(order))
}

/// Changes nothing if the order was cancelled before.
pub async fn cancel_order(
    outbox: &Outbox,
    id: Uuid,
    context: &EventContext,
) -> Result<Order, OrderError> {
    let mut tx = outbox.begin(context).await?;
    let mut order = store::lock(&mut tx, id)
        .await?
        .ok_or(OrderError::NotFound)?;
    if order.status == Status::Declined {
        return Err(OrderError::Declined);
    }
    if let Some(cancelled) = order.cancel() {
        order.updated_at = store::update(&mut tx, &order).await?;
        tx.append(order.id, order.version, &cancelled)?;
        tx.commit().await?;
    }
    Ok(order)
}

/// A client's request to place an order.
#[derive(Debug, Clone)]
pub struct Request {
    /// The id that the order will have.
    pub id: Uuid,
    pub order: NewOrder,
    /// The client's Idempotency-Key.
    pub key: Option<String>,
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
    #[error("a declined order cannot be cancelled")]
    Declined,
    #[error("the Idempotency-Key was used for another request")]
    KeyMismatch,
    #[error("cannot store the order")]
    Database(#[from] sqlx::Error),
    #[error("cannot commit the order with its event")]
    Append(#[from] AppendError),
}

/// The readiness probe: runs the statements of both commands, and rolls back.
pub async fn probe(outbox: Outbox) -> Result<(), BoxError> {
    let id = Uuid::now_v7();
    let total = Money {
        amount: 1,
        currency: "EUR".to_owned(),
    };
    let new = NewOrder {
        customer_id: Uuid::nil(),
        total,
        payment_method: None,
    };
    let mut tx = outbox.begin(&EventContext::new("probe")).await?;
    idempotency::claim(&mut tx, &id.to_string(), id, &new).await?;
    let order = store::insert(&mut tx, id, &new).await?;
    tx.append(order.id, order.version, &order.created(&new))?;
    store::update(&mut tx, &order).await?;
    Ok(tx.dry_run().await?)
}
