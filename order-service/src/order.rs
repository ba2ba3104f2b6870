//! The order and its transitions. Each change raises the version and returns the event to append
//! under it.

use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::{
    Money, OrderCancelled, OrderCreated, OrderDeclined, OrderPaid, OrderRefunded, PaymentMethod,
};

/// What a client asks for.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize)]
pub struct NewOrder {
    pub customer_id: Uuid,
    pub total: Money,
    /// Only payment-service needs it, so it is in `OrderCreated` and not in the order.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub payment_method: Option<PaymentMethod>,
}

/// `pending` → `paid` | `declined`; `pending` or `paid` → `cancelled`; `cancelled` or `paid` →
/// `refunded`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, Deserialize, ToSchema, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum Status {
    Pending,
    Paid,
    Declined,
    Cancelled,
    Refunded,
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
    pub fn new(id: Uuid, new: &NewOrder, created_at: OffsetDateTime) -> Self {
        let NewOrder {
            customer_id, total, ..
        } = new.clone();
        Self {
            id,
            customer_id,
            status: Status::Pending,
            total,
            version: 1,
            created_at,
            updated_at: created_at,
        }
    }

    /// The event of version 1.
    pub fn created(&self, new: &NewOrder) -> OrderCreated {
        let NewOrder {
            customer_id,
            total,
            payment_method,
        } = new.clone();
        OrderCreated {
            order_id: self.id,
            customer_id,
            total,
            payment_method,
        }
    }

    /// A cancelled order stays cancelled, and payment-service refunds the payment.
    #[must_use]
    pub fn pay(&mut self, payment_id: Uuid) -> Option<OrderPaid> {
        self.transition(
            &[Status::Pending],
            Status::Paid,
            OrderPaid {
                order_id: self.id,
                payment_id,
            },
        )
    }

    #[must_use]
    pub fn decline(&mut self, payment_id: Uuid, reason: String) -> Option<OrderDeclined> {
        self.transition(
            &[Status::Pending],
            Status::Declined,
            OrderDeclined {
                order_id: self.id,
                payment_id,
                reason,
            },
        )
    }

    #[must_use]
    pub fn cancel(&mut self) -> Option<OrderCancelled> {
        self.transition(
            &[Status::Pending, Status::Paid],
            Status::Cancelled,
            OrderCancelled { order_id: self.id },
        )
    }

    /// A provider can also return the money of an order that nobody has cancelled. That order is no
    /// longer paid.
    #[must_use]
    pub fn refund(&mut self, payment_id: Uuid) -> Option<OrderRefunded> {
        self.transition(
            &[Status::Cancelled, Status::Paid],
            Status::Refunded,
            OrderRefunded {
                order_id: self.id,
                payment_id,
            },
        )
    }

    /// Changes nothing unless the order is in one of the states `from`.
    fn transition<E>(&mut self, from: &[Status], to: Status, event: E) -> Option<E> {
        from.contains(&self.status).then(|| {
            self.status = to;
            self.version += 1;
            event
        })
    }
}
