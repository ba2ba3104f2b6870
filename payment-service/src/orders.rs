//! The events of order-service that this service consumes, and the subscription that delivers them.
//!
//! The service declares its own structs, with only the fields that it needs. Other fields are
//! ignored, so order-service can add a field without a change here.

use outbox_core::{DomainEvent, StreamSpec, Subscription};
use payment_gateway::PaymentMethod;
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use crate::SERVICE;
use crate::events::Money;

/// The largest integer that every JSON parser reads exactly. The table `payments` has the same
/// limit.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

/// Returns the stream to which order-service publishes its events.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "ORDERS".into(),
        subject_prefix: "orders".into(),
        source: "/order-service".into(),
    }
}

/// Returns this service's subscription to the stream of order-service.
pub fn subscription() -> Subscription {
    Subscription::new(stream(), SERVICE)
}

#[derive(Debug, Clone, Serialize, Deserialize)]
pub struct OrderCreated {
    pub order_id: Uuid,
    pub customer_id: Option<Uuid>,
    #[serde(deserialize_with = "chargeable")]
    pub total: Money,
    pub payment_method: Option<PaymentMethod>,
}

impl DomainEvent for OrderCreated {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCreated";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct OrderCancelled {
    pub order_id: Uuid,
}

impl DomainEvent for OrderCancelled {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderCancelled";
}

/// Deserialises an order's total, and refuses a total that cannot be charged or stored. The check
/// runs before any call to the gateway, because the gateway could otherwise take money for a
/// payment that the table `payments` then refuses.
fn chargeable<'de, D: Deserializer<'de>>(total: D) -> Result<Money, D::Error> {
    let total = Money::deserialize(total)?;
    if !(1..=MAX_AMOUNT).contains(&total.amount) {
        return Err(D::Error::custom(format_args!(
            "amount must be from 1 to {MAX_AMOUNT}"
        )));
    }
    if total.currency.len() != 3
        || !total
            .currency
            .bytes()
            .all(|letter| letter.is_ascii_uppercase())
    {
        return Err(D::Error::custom("currency must be three capital letters"));
    }
    Ok(total)
}
