//! The payment.

use serde::Serialize;
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::Money;
use crate::gateway::Refund;

/// `captured` | `declined`; `captured` → `refunded`.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Serialize, ToSchema, sqlx::Type)]
#[serde(rename_all = "snake_case")]
#[sqlx(type_name = "text", rename_all = "snake_case")]
pub enum Status {
    Captured,
    Declined,
    Refunded,
}

/// A payment as the service stores and shows it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Payment {
    pub id: Uuid,
    pub order_id: Uuid,
    #[serde(skip)]
    pub customer_id: Option<Uuid>,
    pub status: Status,
    pub amount: Money,
    /// The gateway's id of the charge, which only the gateway and this service know.
    #[serde(skip)]
    pub charge_id: Option<String>,
    #[serde(skip)]
    pub refund_key: Option<Uuid>,
    pub reason: Option<String>,
    pub version: i64,
    #[serde(with = "time::serde::rfc3339")]
    pub created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    pub updated_at: OffsetDateTime,
}

impl Payment {
    /// Returns the idempotency key and the request, or `None` unless the payment is captured.
    pub fn refund_request(&self) -> Option<(Uuid, Refund)> {
        let charge_id = self.charge_id.clone().filter(|_| self.status == Status::Captured)?;
        let Money { amount, currency } = self.amount.clone();
        let key = self.refund_key.unwrap_or_else(|| cancellation_key(&charge_id));
        Some((key, Refund { payment_id: self.id, order_id: self.order_id, charge_id, amount, currency }))
    }
}

/// The refund's idempotency key. It derives from the charge id, so it survives a database restore.
pub(crate) fn cancellation_key(charge_id: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, charge_id.as_bytes())
}
