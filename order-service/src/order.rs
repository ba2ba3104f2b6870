//! The order: how it is placed, how it changes, and which event it records for each change.
//!
//! This is the heart of the pattern. An order changes only through its methods, each of which records an
//! event. Only this module can save an order, and it saves the row and the recorded events together.

mod rows;

use std::error::Error;

use outbox_core::{
    AggregateSequence, AppendError, DomainEvent, EventContext, PendingEvents, append_pending, crash_point,
};
use serde::{Deserialize, Serialize};
use sqlx::{PgPool, PgTransaction};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

pub use self::rows::Status;
pub(crate) use self::rows::{Cursor, Filter, find, list, lock};
use crate::events::{Money, OrderCancelled, OrderCreated, OrderDeclined, OrderPaid, OrderRefunded};

/// What a client asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
pub struct NewOrder {
    pub customer_id: Uuid,
    pub total: Money,
}

/// An order as the service stores and shows it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Order {
    id: Uuid,
    customer_id: Uuid,
    status: Status,
    total: Money,
    version: i64,
    #[serde(with = "time::serde::rfc3339")]
    created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    updated_at: OffsetDateTime,
    #[serde(skip)]
    events: PendingEvents,
}

/// A client's request to place an order.
#[derive(Debug, Clone)]
pub struct Request {
    /// The id that the order will have.
    pub id: Uuid,
    /// The order.
    pub order: NewOrder,
    /// The client's Idempotency-Key.
    pub key: Option<String>,
    /// The cause, for the order's first event.
    pub context: EventContext,
}

/// Why an order was not cancelled.
#[derive(Debug, thiserror::Error)]
pub enum CancelError {
    #[error("there is no such order")]
    NoSuchOrder,
    /// It has already ended.
    #[error("a declined order cannot be cancelled")]
    Declined,
    #[error("cannot store the order")]
    Database(#[from] sqlx::Error),
    #[error("cannot append the event of the order")]
    Append(#[from] AppendError),
}

/// Places orders in the caller's transaction, each with its first event. Returns the new orders. A request is left out if
/// its key is known: an earlier request with this key has placed its order.
///
/// # Errors
/// [`AppendError`]; roll the transaction back.
pub async fn place(tx: &mut PgTransaction<'_>, requests: &[Request]) -> Result<Vec<Order>, AppendError> {
    let mut placed = rows::insert(tx, requests).await?;
    for order in &mut placed {
        if let Some(request) = requests.iter().find(|request| request.id == order.id) {
            let (order_id, customer_id, total) = (order.id, order.customer_id, order.total.clone());
            order.record(&OrderCreated { order_id, customer_id, total }, &request.context);
        }
    }
    append_events(tx, placed.iter_mut()).await?;
    Ok(placed)
}

/// Places an order, cancels it and rolls both back: shows whether the database lets clients do so.
pub(crate) async fn try_to_place(db: PgPool) -> Result<(), Box<dyn Error + Send + Sync>> {
    let order = NewOrder { customer_id: Uuid::nil(), total: Money { amount: 1, currency: "EUR".to_owned() } };
    let context = EventContext::new("trial");
    let id = Uuid::now_v7();
    let mut tx = db.begin().await?;
    place(&mut tx, &[Request { id, order, key: Some(id.to_string()), context: context.clone() }]).await?;
    cancel(&mut tx, id, &context).await?;
    Ok(tx.rollback().await?)
}

/// Cancels an order in the caller's transaction. Nothing changes if it was cancelled before.
///
/// # Errors
/// [`CancelError`]; roll the transaction back.
pub async fn cancel(tx: &mut PgTransaction<'_>, id: Uuid, context: &EventContext) -> Result<Order, CancelError> {
    let mut order = lock(tx, &[id]).await?.pop().ok_or(CancelError::NoSuchOrder)?;
    order.cancel(context)?;
    store(tx, std::slice::from_mut(&mut order)).await?;
    Ok(order)
}

/// Stores locked orders that have changed: their rows with one statement, and the events that they recorded
/// with another.
///
/// # Errors
/// [`AppendError`]; roll the transaction back.
pub(crate) async fn store(tx: &mut PgTransaction<'_>, orders: &mut [Order]) -> Result<(), AppendError> {
    let mut changed: Vec<&mut Order> = orders.iter_mut().filter(|order| !order.events.events().is_empty()).collect();
    if changed.is_empty() {
        return Ok(());
    }
    let updated_at = rows::update(tx, &changed).await?;
    changed.iter_mut().for_each(|order| order.updated_at = updated_at);
    append_events(tx, changed).await
}

/// Appends what the orders have recorded, after their rows are stored.
async fn append_events(
    tx: &mut PgTransaction<'_>,
    orders: impl IntoIterator<Item = &mut Order>,
) -> Result<(), AppendError> {
    crash_point!("order.after_update");
    append_pending(tx, orders.into_iter().map(|order| &mut order.events)).await?;
    crash_point!("order.after_append");
    Ok(())
}

impl Order {
    /// The order's id.
    pub fn id(&self) -> Uuid {
        self.id
    }

    /// The order's payment was captured. Nothing changes unless the order waits for its payment: a cancelled
    /// order stays cancelled, and payment-service refunds the payment.
    pub fn pay(&mut self, payment_id: Uuid, context: &EventContext) {
        if self.status == Status::Pending {
            self.transition(Status::Paid);
            self.record(&OrderPaid { order_id: self.id, payment_id }, context);
        }
    }

    /// The order's payment was declined. Nothing changes unless the order waits for its payment.
    pub fn decline(&mut self, payment_id: Uuid, reason: &str, context: &EventContext) {
        if self.status == Status::Pending {
            self.transition(Status::Declined);
            self.record(&OrderDeclined { order_id: self.id, payment_id, reason: reason.to_owned() }, context);
        }
    }

    /// The client cancels the order. Nothing changes if the client did so before.
    pub fn cancel(&mut self, context: &EventContext) -> Result<(), CancelError> {
        match self.status {
            Status::Pending | Status::Paid => {
                self.transition(Status::Cancelled);
                self.record(&OrderCancelled { order_id: self.id }, context);
                Ok(())
            }
            Status::Cancelled | Status::Refunded => Ok(()),
            Status::Declined => Err(CancelError::Declined),
        }
    }

    /// The order's payment was refunded. Nothing changes unless the order was cancelled.
    pub fn refund(&mut self, payment_id: Uuid, context: &EventContext) {
        if self.status == Status::Cancelled {
            self.transition(Status::Refunded);
            self.record(&OrderRefunded { order_id: self.id, payment_id }, context);
        }
    }

    fn transition(&mut self, status: Status) {
        self.status = status;
        self.version += 1;
    }

    /// The order's version is the sequence of the event.
    fn record(&mut self, event: &impl DomainEvent, context: &EventContext) {
        self.events.record(AggregateSequence { id: self.id, sequence: self.version }, event, context);
    }
}

#[cfg(test)]
mod tests;
