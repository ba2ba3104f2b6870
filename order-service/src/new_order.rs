//! The body of `POST /orders`, and the rules that the body must meet.
//!
//! A body that breaks a rule is refused before a transaction begins. That matters more than usual
//! here, because the values end up in `OrderCreated`, and a published event cannot be taken back.

use garde::Validate;
use iso_currency::Currency;
use serde::{Deserialize, Serialize};
use service_kit::http::is_visible_ascii;
use utoipa::ToSchema;
use uuid::Uuid;

use crate::events::{Money, PaymentMethod};

/// The largest integer that every JSON parser represents exactly.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

// This value is stored with its idempotency key, and a repeated request is compared with it. So keep
// out whatever the server computes. If a price were in here and changed, the repeat of a paid order
// would get 422, and the client would order again under a new key.
/// What a client asks for.
#[derive(Debug, Clone, Serialize, Deserialize, Validate, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct NewOrder {
    #[serde(with = "uuid::serde::hyphenated")]
    #[garde(skip)]
    pub customer_id: Uuid,
    #[garde(dive)]
    #[schema(inline)]
    pub total: Total,
    /// Only payment-service needs the token, so the token is in `OrderCreated` and not in the order.
    #[garde(inner(custom(is_token)))]
    #[serde(skip_serializing_if = "Option::is_none")]
    pub payment_method: Option<PaymentMethod>,
}

impl NewOrder {
    /// Returns what the customer has to pay.
    pub fn price(&self) -> Money {
        // Add a rule: the client names the price, because this example has no catalogue. A real shop
        // must compute it, or a customer can choose to pay one cent: see docs/change-the-pair.md.
        let Total { amount, currency } = self.total.clone();
        Money { amount, currency }
    }
}

// This struct repeats the `Money` of the events, so that the rules for requests can change without
// changing the contract of an event.
/// An amount in integer minor units of a currency.
#[derive(Debug, Clone, Serialize, Deserialize, Validate, ToSchema)]
#[serde(deny_unknown_fields)]
pub struct Total {
    /// From 1 to 2^53 - 1, which every JSON reader keeps exact.
    #[garde(range(min = 1, max = MAX_AMOUNT))]
    #[schema(minimum = 1, maximum = 9007199254740991_i64, examples(12500))]
    pub amount: i64,
    /// A currency code of ISO 4217.
    #[garde(custom(is_currency))]
    #[schema(format = "iso-4217", pattern = "^[A-Z]{3}$", examples("EUR"))]
    pub currency: String,
}

fn is_currency(code: &str, _context: &()) -> garde::Result {
    match Currency::from_code(code) {
        Some(_) => Ok(()),
        None => Err(garde::Error::new("must be an ISO 4217 currency code")),
    }
}

fn is_token(method: &PaymentMethod, _context: &()) -> garde::Result {
    if is_visible_ascii(&method.0, 255) {
        Ok(())
    } else {
        Err(garde::Error::new(
            "must be 1 to 255 visible ASCII characters",
        ))
    }
}
