//! Reads a new order from the body of a request, and reports every invalid field at once.

use std::collections::{BTreeMap, HashMap};

use iso_currency::Currency;
use serde::de::DeserializeOwned;
use serde_json::value::RawValue;
use service_kit::http::{Problem, is_visible_ascii};
use uuid::Uuid;

use crate::events::{Money, PaymentMethod};
use crate::order::NewOrder;

/// The largest integer that every JSON parser represents exactly.
const MAX_AMOUNT: i64 = (1 << 53) - 1;

/// Reads an order from well-formed JSON.
pub(crate) fn new_order(body: &RawValue) -> Result<NewOrder, Problem> {
    let body = fields(Some(body));
    let total = fields(body.get("total").copied());
    let mut errors = BTreeMap::new();
    let customer_id = uuid(body.get("customer_id")).map_err(|error| errors.insert("customer_id", error));
    let amount = amount(total.get("amount")).map_err(|error| errors.insert("total.amount", error));
    let currency = currency(total.get("currency")).map_err(|error| errors.insert("total.currency", error));
    let method = payment_method(body.get("payment_method")).map_err(|error| errors.insert("payment_method", error));
    match (customer_id, amount, currency, method) {
        (Ok(customer_id), Ok(amount), Ok(currency), Ok(payment_method)) => {
            Ok(NewOrder { customer_id, total: Money { amount, currency }, payment_method })
        }
        _ => Err(Problem::invalid(errors)),
    }
}

type Field<'a, 'b> = Option<&'b &'a RawValue>;

/// The fields of an object. Any other value has none.
fn fields(value: Option<&RawValue>) -> HashMap<String, &RawValue> {
    value.and_then(|value| serde_json::from_str(value.get()).ok()).unwrap_or_default()
}

fn read<T: DeserializeOwned>(field: Field<'_, '_>) -> Option<T> {
    serde_json::from_str(field?.get()).ok()
}

fn uuid(field: Field<'_, '_>) -> Result<Uuid, String> {
    let text = read::<String>(field).filter(|text| text.len() == 36);
    text.and_then(|text| text.parse().ok()).ok_or_else(|| missing_or(field, "must be a UUID"))
}

fn amount(field: Field<'_, '_>) -> Result<i64, String> {
    let in_range = |amount: &i64| (1..=MAX_AMOUNT).contains(amount);
    let problem = || missing_or(field, &format!("must be an integer from 1 to {MAX_AMOUNT}"));
    read(field).filter(in_range).ok_or_else(problem)
}

fn currency(field: Field<'_, '_>) -> Result<String, String> {
    let code = read(field).filter(|code: &String| Currency::from_code(code).is_some());
    code.ok_or_else(|| missing_or(field, "must be an ISO 4217 currency code"))
}

fn payment_method(field: Field<'_, '_>) -> Result<Option<PaymentMethod>, String> {
    if field.is_none_or(|field| field.get() == "null") {
        return Ok(None);
    }
    let token = read(field).filter(|token: &String| is_visible_ascii(token, 255));
    Ok(Some(PaymentMethod(token.ok_or("must be 1 to 255 visible ASCII characters")?)))
}

fn missing_or(field: Field<'_, '_>, problem: &str) -> String {
    if field.is_none_or(|field| field.get() == "null") { "is missing".to_owned() } else { problem.to_owned() }
}
