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
    /// An id, unless the request has expanded it.
    #[serde(default)]
    latest_charge: Value,
}

impl Intent {
    /// <https://docs.stripe.com/payments/paymentintents/lifecycle>
    pub fn to_charge(&self) -> Result<Charge, GatewayError> {
        let status = match &*self.status {
            // After a failed attempt, the customer can still pay the intent with another card.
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

    /// Why the last attempt to pay has failed.
    pub fn failure(&self) -> Option<&str> {
        self.last_payment_error.as_ref().map(ApiError::reason)
    }

    /// A charge that somebody has refunded in part counts as captured.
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

/// <https://docs.stripe.com/api/errors>. Its message is never passed on, because it can quote the payment method or the key.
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
    pub fn of(response: &Response) -> Option<Self> {
        let body: Value = serde_json::from_slice(&response.body)
            .ok()
            .filter(|_| !response.status.is_success())?;
        Self::deserialize(&body["error"]).ok()
    }

    /// Stripe has understood the request and refuses it, as opposed to our key, a conflict or an
    /// outage.
    pub fn is_about_request(&self, response: &Response) -> bool {
        matches!(
            response.status,
            StatusCode::BAD_REQUEST | StatusCode::PAYMENT_REQUIRED
        ) && self.kind.as_deref() != Some("idempotency_error")
    }

    /// The customer's input is at fault. Stripe also sends 400 for an account that is not
    /// activated, and that must decline nothing.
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
    }

    /// A payment method without a Stripe customer pays only once. That error has no code, and names
    /// no parameter.
    fn is_used_payment_method(&self) -> bool {
        self.message
            .as_deref()
            .is_some_and(|text| text.contains("PaymentMethod") && text.contains("previously used"))
    }

    pub fn reason(&self) -> &str {
        if self.is_used_payment_method() {
            return "payment_method_already_used";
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
