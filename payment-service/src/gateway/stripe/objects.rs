//! The objects of Stripe's API, with the fields that the service reads.

use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use crate::gateway::client::Response;
use crate::gateway::{Charge, ChargeStatus, GatewayError};

#[derive(Deserialize)]
pub struct List<T> {
    pub data: Vec<T>,
    pub has_more: bool,
}

/// A PaymentIntent, which is Stripe's object for a charge.
#[derive(Deserialize)]
pub struct Intent {
    pub id: String,
    pub status: String,
    pub amount: i64,
    pub currency: String,
    pub created: u64,
    #[serde(default)]
    metadata: Value,
    last_payment_error: Option<ApiError>,
    /// The last attempt to pay, with its refunds. Stripe sends only an id here, unless the request
    /// has asked to expand the field.
    #[serde(default)]
    latest_charge: Value,
}

impl Intent {
    /// Translates the status of the intent into the service's terms. Stripe describes each status
    /// at <https://docs.stripe.com/payments/paymentintents/lifecycle>.
    pub fn to_charge(&self) -> Result<Charge, GatewayError> {
        let status = match &*self.status {
            // `requires_payment_method` follows a failed attempt. That is not a decline yet,
            // because the customer can still pay the intent with another card.
            "requires_confirmation" | "requires_payment_method" => ChargeStatus::Prepared,
            "requires_action" | "requires_capture" | "processing" => ChargeStatus::Pending,
            "succeeded" => self.status_of_refunds()?,
            "canceled" => ChargeStatus::Declined(self.failure().unwrap_or("cancelled").to_owned()),
            other => {
                return Err(GatewayError::in_doubt(format!(
                    "the intent has the unknown status {other:?}"
                )));
            }
        };
        Ok(Charge {
            id: self.id.clone(),
            status,
        })
    }

    /// Returns the reason why the last attempt to pay has failed, such as `insufficient_funds`.
    pub fn failure(&self) -> Option<&str> {
        self.last_payment_error.as_ref().map(ApiError::reason)
    }

    /// Works out from the refunds where the money of a successful intent is. Only refunds of the
    /// whole amount count, so a charge of 100 euros of which somebody has refunded 30 is still
    /// captured.
    fn status_of_refunds(&self) -> Result<ChargeStatus, GatewayError> {
        let refunds = List::<Refund>::deserialize(&self.latest_charge["refunds"])
            .map_err(|_| GatewayError::in_doubt("invalid response: the intent lacks its refunds"))?
            .data;
        let total = |statuses: &[&str]| -> i64 {
            refunds
                .iter()
                .filter(|refund| statuses.contains(&&*refund.status))
                .map(|refund| refund.amount)
                .sum()
        };
        if total(&["succeeded"]) >= self.amount {
            return Ok(ChargeStatus::Refunded);
        }
        if total(&["succeeded", "pending", "requires_action"]) >= self.amount {
            return Ok(ChargeStatus::RefundPending);
        }
        Ok(
            match refunds
                .iter()
                .find(|refund| matches!(&*refund.status, "failed" | "canceled"))
            {
                Some(refund) => ChargeStatus::RefundFailed(
                    refund
                        .failure_reason
                        .clone()
                        .unwrap_or(refund.status.clone()),
                ),
                None => ChargeStatus::Captured,
            },
        )
    }

    pub fn metadata_id(&self, name: &str) -> Option<Uuid> {
        self.metadata[name].as_str()?.parse().ok()
    }
}

#[derive(Deserialize)]
struct Refund {
    amount: i64,
    status: String,
    failure_reason: Option<String>,
}

/// An error as Stripe reports it: <https://docs.stripe.com/api/errors>. The service never passes
/// `message` on, because the message can quote the payment method or the API key.
#[derive(Deserialize)]
pub struct ApiError {
    #[serde(rename = "type")]
    kind: Option<String>,
    code: Option<String>,
    decline_code: Option<String>,
    param: Option<String>,
    message: Option<String>,
}

impl ApiError {
    /// Returns the error in a response, or `None` if the response is a success or has no error in
    /// Stripe's format.
    pub fn of(response: &Response) -> Option<Self> {
        let body: Value = serde_json::from_slice(&response.body)
            .ok()
            .filter(|_| !response.status.is_success())?;
        Self::deserialize(&body["error"]).ok()
    }

    /// Returns true if Stripe has understood the request and refuses it. A wrong API key, a
    /// conflict between idempotency keys and an outage say nothing about the request, so they do
    /// not count.
    pub fn is_about_request(&self, response: &Response) -> bool {
        matches!(
            response.status,
            StatusCode::BAD_REQUEST | StatusCode::PAYMENT_REQUIRED
        ) && self.kind.as_deref() != Some("idempotency_error")
    }

    /// Returns true if the order's card, amount or currency is at fault. The HTTP status alone
    /// cannot tell, because Stripe also sends 400 for an account that is not activated, and that
    /// mistake of ours must not decline any order.
    pub fn is_about_order(&self) -> bool {
        self.kind.as_deref() == Some("card_error")
            || matches!(
                self.param.as_deref(),
                Some("amount" | "currency" | "payment_method")
            )
            || matches!(
                self.code.as_deref(),
                Some("amount_too_small" | "amount_too_large")
            )
            || self.is_used_payment_method()
            || self.is_saved_card()
    }

    /// Returns true if the payment method belongs to a Stripe customer, whose id we do not send.
    /// Stripe is reported to name the parameter `source` then, although no request of ours has it.
    fn is_saved_card(&self) -> bool {
        self.code.as_deref() == Some("parameter_missing") && self.param.as_deref() == Some("source")
    }

    /// Returns true if the payment method has been used before. A payment method that belongs to no
    /// Stripe customer can pay only once. Stripe's error for that has no code and names no
    /// parameter, so only the message identifies the error.
    fn is_used_payment_method(&self) -> bool {
        self.message
            .as_deref()
            .is_some_and(|text| text.contains("PaymentMethod") && text.contains("previously used"))
    }

    pub fn reason(&self) -> &str {
        if self.is_used_payment_method() {
            return "payment_method_already_used";
        }
        if self.is_saved_card() {
            return "payment_method_needs_customer";
        }
        let candidates = [&self.decline_code, &self.code, &self.kind];
        candidates
            .into_iter()
            .find_map(Option::as_deref)
            .unwrap_or("declined")
    }

    pub fn rejected(&self) -> GatewayError {
        GatewayError::Rejected(self.reason().to_owned())
    }

    pub fn in_doubt(&self, response: &Response) -> GatewayError {
        GatewayError::in_doubt(format!("{}: {}", response.status, self.reason()))
    }
}
