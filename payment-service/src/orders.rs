//! The events of order-service that this service reads. The structs have only the fields that it
//! needs.

use outbox_core::{DomainEvent, StreamSpec, Subscription};
use serde::de::Error;
use serde::{Deserialize, Deserializer, Serialize};
use uuid::Uuid;

use crate::SERVICE;
use crate::events::Money;
use crate::gateway::PaymentMethod;

/// The largest safe JSON integer, and the limit in `payments`.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

/// The stream of order-service.
pub fn stream() -> StreamSpec {
    StreamSpec::new("orders", "/order-service")
}

/// This service's subscription to that stream.
pub fn subscription() -> Subscription {
    Subscription::new(stream(), SERVICE)
}

#[derive(Debug, Serialize, Deserialize)]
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

/// Validates the total before any gateway call.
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

#[cfg(test)]
mod tests {
    use test_support::contracts::assert_reads;

    use super::*;

    #[test]
    fn every_valid_payload_deserializes() {
        assert_reads::<OrderCreated>(&stream());
        assert_reads::<OrderCancelled>(&stream());
    }
}
