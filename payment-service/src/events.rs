//! The events of payment-service. Their contracts are in `docs/contracts`.

use outbox_core::{DomainEvent, StreamSpec};
use serde::{Deserialize, Serialize};
use utoipa::ToSchema;
use uuid::Uuid;

pub const AGGREGATE: &str = "payment";

/// The service's own stream.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "PAYMENTS".into(),
        subject_prefix: "payments".into(),
        source: "/payment-service".into(),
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

/// The gateway captured the total of the order. Always the first event of its payment.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentCaptured {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: Money,
}

impl DomainEvent for PaymentCaptured {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "PaymentCaptured";
}

/// The gateway declined the charge, or the service cancelled it while it was pending. Always the
/// first event of its payment.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentDeclined {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: Money,
    pub reason: String,
}

impl DomainEvent for PaymentDeclined {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "PaymentDeclined";
}

/// The gateway refunded the payment: because its order was cancelled, or on its own.
#[derive(Debug, Clone, Serialize, Deserialize, ToSchema)]
pub struct PaymentRefunded {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: Money,
}

impl DomainEvent for PaymentRefunded {
    const AGGREGATE: &'static str = AGGREGATE;
    const TYPE: &'static str = "PaymentRefunded";
}

#[cfg(test)]
mod tests {
    use test_support::contracts::{Event, assert_document};
    use uuid::uuid;

    use super::*;

    #[test]
    fn events_match_the_contract() {
        let order_id = uuid!("0199c0de-0000-7000-8000-000000000001");
        let payment_id = uuid!("0199c0de-0000-7000-8000-000000000003");
        let amount = || Money {
            amount: 12500,
            currency: "EUR".to_owned(),
        };
        let reason = "insufficient_funds".to_owned();
        let events = [
            Event::of(&PaymentCaptured {
                payment_id,
                order_id,
                amount: amount(),
            }),
            Event::of(&PaymentDeclined {
                payment_id,
                order_id,
                amount: amount(),
                reason,
            }),
            Event::of(&PaymentRefunded {
                payment_id,
                order_id,
                amount: amount(),
            }),
        ];
        assert_document(&stream(), &events);
    }
}
