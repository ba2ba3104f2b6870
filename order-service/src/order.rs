//! The order and the rules for changing its status. This module does no I/O.
//!
//! Each transition raises the order's version by one and returns an event, which the caller must
//! append with the new version as the event's sequence. For example, `pay` takes a pending order
//! from version 1 to version 2, and `OrderPaid` becomes event 2 of that order. If the current
//! status does not allow the transition, the order stays unchanged and the result is `None`, or
//! an error if a client has asked for the change.
//!
//! Each rule is a `match` that names every status. Write no `_` arm, because the compiler could then
//! no longer show you the rules in which a new status needs a decision. docs/change-the-pair.md
//! lists what else a new status needs.

use outbox_core::EventContext;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::{Money, OrderCancelled, OrderCreated, OrderDeclined, OrderPaid, OrderRefunded};
use crate::new_order::NewOrder;

/// A client's request to place an order.
#[derive(Debug, Clone)]
pub struct Request {
    /// The id that the order gets, unless the request turns out to be a repeat.
    pub id: Uuid,
    /// What the client has sent. A repeated request is compared only with this.
    pub order: NewOrder,
    /// The client's `Idempotency-Key`, prefixed with the caller's id if authentication is on.
    pub key: String,
    /// The request's correlation id and trace context, which the event carries to other services.
    pub context: EventContext,
}

impl Request {
    /// Returns a client's request, and chooses the order's id.
    pub fn new(order: NewOrder, key: String, context: EventContext) -> Self {
        Self {
            id: Uuid::now_v7(),
            order,
            key,
            context,
        }
    }

    /// Returns the order that the request asks for, at the price that the server has set.
    pub fn at_price(&self, total: Money) -> Placement<'_> {
        Placement {
            event: OrderCreated {
                order_id: self.id,
                customer_id: self.order.customer_id,
                total,
                payment_method: self.order.payment_method.clone(),
                idempotency_key: Some(self.key.clone()),
            },
            context: &self.context,
            request: Some(self),
            placed_at: None,
        }
    }
}

/// An order that is about to be inserted, for a client or by the repairer.
#[derive(Debug)]
pub struct Placement<'a> {
    /// The order's first event. Store the order from this alone, because the repairer has nothing else.
    pub event: OrderCreated,
    pub context: &'a EventContext,
    /// `None` for the repairer, which cannot know what the client had sent.
    pub request: Option<&'a Request>,
    /// When the order was first placed, if the repairer brings it back. A new order gets the time of
    /// the database's clock.
    pub placed_at: Option<OffsetDateTime>,
}

/// `pending` → `paid` | `declined`; `pending` or `paid` → `cancelled`; `cancelled` or `paid` →
/// `refunded`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
#[cfg_attr(test, derive(strum::VariantArray))]
pub enum Status {
    Pending,
    Paid,
    Declined,
    Cancelled,
    Refunded,
}

/// Why an order cannot be cancelled. The client gets this text, with the status 409.
#[derive(Debug, thiserror::Error)]
pub enum CancelError {
    #[error("a declined order cannot be cancelled")]
    Declined,
}

/// An order as the service stores and shows it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Order {
    pub id: Uuid,
    pub customer_id: Uuid,
    pub status: Status,
    pub total: Money,
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    pub updated_at: OffsetDateTime,
}

impl Order {
    /// Marks a pending order as paid. If the client has cancelled the order in the meantime, the
    /// order stays cancelled, and payment-service refunds the payment.
    #[must_use]
    pub fn pay(&mut self, payment_id: Uuid) -> Option<OrderPaid> {
        let event = OrderPaid {
            order_id: self.id,
            payment_id,
        };
        match self.status {
            Status::Pending => Some(self.transition(Status::Paid, event)),
            Status::Paid | Status::Declined | Status::Cancelled | Status::Refunded => None,
        }
    }

    /// Marks a pending order as declined.
    #[must_use]
    pub fn decline(&mut self, payment_id: Uuid, reason: String) -> Option<OrderDeclined> {
        let event = OrderDeclined {
            order_id: self.id,
            payment_id,
            reason,
        };
        match self.status {
            Status::Pending => Some(self.transition(Status::Declined, event)),
            Status::Paid | Status::Declined | Status::Cancelled | Status::Refunded => None,
        }
    }

    /// Cancels a pending or paid order. A client takes `None` for a success, so return `None` only if
    /// the money is on its way back already, and an error if the order cannot be cancelled.
    pub fn cancel(&mut self) -> Result<Option<OrderCancelled>, CancelError> {
        let event = OrderCancelled { order_id: self.id };
        match self.status {
            Status::Pending | Status::Paid => Ok(Some(self.transition(Status::Cancelled, event))),
            Status::Cancelled | Status::Refunded => Ok(None),
            Status::Declined => Err(CancelError::Declined),
        }
    }

    /// Marks a cancelled or paid order as refunded. A refund usually follows a cancellation, but
    /// the payment provider can also return the money of an order that nobody has cancelled. Such
    /// an order must no longer count as paid.
    #[must_use]
    pub fn refund(&mut self, payment_id: Uuid) -> Option<OrderRefunded> {
        let event = OrderRefunded {
            order_id: self.id,
            payment_id,
        };
        match self.status {
            Status::Cancelled | Status::Paid => Some(self.transition(Status::Refunded, event)),
            Status::Pending | Status::Declined | Status::Refunded => None,
        }
    }

    /// Moves the order to the status `to`, and returns `event`.
    ///
    /// Each new status gets its version and its event here. A version without an event would leave a
    /// gap in the order's sequence, and consumers would wait for the missing event.
    fn transition<E>(&mut self, to: Status, event: E) -> E {
        self.status = to;
        self.version += 1;
        event
    }
}
