//! The events that order-service publishes.
//!
//! Other services depend on the JSON of these structs, so each event has a contract in
//! `docs/contracts`, and the test at the end of this file fails if a struct no longer matches its
//! contract. Read `docs/events.md` before you change an event.

use std::fmt;

use outbox_core::{DomainEvent, StreamSpec};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

const AGGREGATE: &str = "order";

/// The stream `ORDERS`, to which the relay publishes the events of this service.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "ORDERS".into(),
        subject_prefix: "orders".into(),
        source: "/order-service".into(),
    }
}

/// An amount in integer minor units of a currency.
#[derive(Debug, Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema, sqlx::Type)]
pub struct Money {
    /// From 1 to 2^53 - 1, which every JSON reader keeps exact.
    #[schema(minimum = 1, maximum = 9007199254740991_i64, examples(12500))]
    pub amount: i64,
    /// A currency code of ISO 4217.
    #[schema(format = "iso-4217", pattern = "^[A-Z]{3}$", examples("EUR"))]
    pub currency: String,
}

/// The payment provider's token for a card or an account.
#[derive(Clone, PartialEq, Eq, Serialize, Deserialize, ToSchema)]
#[schema(pattern = "^[!-~]{1,255}$", examples("pm_card_visa"))]
pub struct PaymentMethod(pub String);

/// Hides the token, so that logging a request or an event with `{:?}` does not reveal the token.
impl fmt::Debug for PaymentMethod {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PaymentMethod(..)")
    }
}

/// A client placed an order. Always the first event of its order.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct OrderCreated {
    pub order_id: Uuid,
    pub customer_id: Uuid,
    pub total: Money,
    /// Missing if the client has sent none.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub payment_method: Option<PaymentMethod>,
    /// The key of the request, after the caller's id and a space if authentication is on. It is here
    /// so that order-service can restore it, and gives nobody else access to the order. An older
    /// event may lack it.
    #[serde(skip_serializing_if = "Option::is_none")]
    #[schema(nullable = false)]
    pub idempotency_key: Option<String>,
}

impl DomainEvent for OrderCreated {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "OrderCreated";
}

/// The order's payment was captured.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct OrderPaid {
    pub order_id: Uuid,
    pub payment_id: Uuid,
}

impl DomainEvent for OrderPaid {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "OrderPaid";
}

/// The order's payment was declined.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct OrderDeclined {
    pub order_id: Uuid,
    pub payment_id: Uuid,
    pub reason: String,
}

impl DomainEvent for OrderDeclined {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "OrderDeclined";
}

/// The client cancelled the order.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct OrderCancelled {
    pub order_id: Uuid,
}

impl DomainEvent for OrderCancelled {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "OrderCancelled";
}

/// The order's payment was refunded: after a cancellation, or by the payment provider on its own.
#[derive(Debug, Clone, Serialize, ToSchema)]
pub struct OrderRefunded {
    pub order_id: Uuid,
    pub payment_id: Uuid,
}

impl DomainEvent for OrderRefunded {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "OrderRefunded";
}

#[cfg(test)]
mod tests {
    use test_support::contracts::{Event, assert_document};
    use uuid::uuid;

    use super::*;

    #[test]
    fn events_match_the_contract() {
        let order_id = uuid!("0199c0de-0000-7000-8000-000000000001");
        let customer_id = uuid!("0199c0de-0000-7000-8000-000000000002");
        let payment_id = uuid!("0199c0de-0000-7000-8000-000000000003");
        let total = Money {
            amount: 12500,
            currency: "EUR".to_owned(),
        };
        let reason = "insufficient_funds".to_owned();
        let events = [
            Event::of(&OrderCreated {
                order_id,
                customer_id,
                total,
                payment_method: None,
                idempotency_key: None,
            }),
            Event::of(&OrderPaid {
                order_id,
                payment_id,
            }),
            Event::of(&OrderDeclined {
                order_id,
                payment_id,
                reason,
            }),
            Event::of(&OrderCancelled { order_id }),
            Event::of(&OrderRefunded {
                order_id,
                payment_id,
            }),
        ];
        assert_document(&stream(), &events);
    }
}
