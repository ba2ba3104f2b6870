//! The body of `POST /orders`, and its validation.

use std::collections::BTreeMap;

use iso_currency::Currency;
use serde::Deserialize;
use service_kit::http::{Field, Problem, is_visible_ascii};
use uuid::fmt::Hyphenated;

use crate::events::{Money, PaymentMethod};
use crate::order::NewOrder;

/// The largest integer that every JSON parser represents exactly.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

/// An order as the client has sent it. serde would stop at the first wrong type, so each value is a
/// [`Field`].
#[derive(Debug, Default, Deserialize)]
#[serde(default)]
pub(crate) struct OrderBody {
    customer_id: Field<String>,
    total: Field<TotalBody>,
    payment_method: Field<String>,
}

#[derive(Debug, Default, Deserialize)]
#[serde(default)]
struct TotalBody {
    amount: Field<i64>,
    currency: Field<String>,
}

impl OrderBody {
    /// Fails with 422, and names every invalid field at once.
    pub(crate) fn validate(self) -> Result<NewOrder, Problem> {
        let total = self.total.unwrap_or_default();
        let customer_id = self
            .customer_id
            .required("must be a UUID", |id| id.parse::<Hyphenated>().ok());
        let amount = total.amount.required(
            &format!("must be an integer from 1 to {MAX_AMOUNT}"),
            |amount| (1..=MAX_AMOUNT).contains(&amount).then_some(amount),
        );
        let currency = total
            .currency
            .required("must be an ISO 4217 currency code", |code| {
                Currency::from_code(&code)
            });
        let payment_method = self
            .payment_method
            .optional("must be 1 to 255 visible ASCII characters", |token| {
                is_visible_ascii(&token, 255).then_some(PaymentMethod(token))
            });

        match (customer_id, amount, currency, payment_method) {
            (Ok(customer_id), Ok(amount), Ok(currency), Ok(payment_method)) => Ok(NewOrder {
                customer_id: customer_id.into_uuid(),
                total: Money {
                    amount,
                    currency: currency.code().to_owned(),
                },
                payment_method,
            }),
            (customer_id, amount, currency, payment_method) => {
                let errors = [
                    ("customer_id", customer_id.err()),
                    ("total.amount", amount.err()),
                    ("total.currency", currency.err()),
                    ("payment_method", payment_method.err()),
                ];
                let errors = errors
                    .into_iter()
                    .filter_map(|(name, error)| Some((name, error?)));
                Err(Problem::invalid(BTreeMap::from_iter(errors)))
            }
        }
    }
}
