//! The objects of Stripe's API, with the fields that the service reads.

use reqwest::StatusCode;
use serde::Deserialize;
use serde_json::Value;
use uuid::Uuid;

use crate::GatewayError;
use crate::client::Response;

#[derive(Deserialize)]
pub struct List<T> {
    pub data: Vec<T>,
    pub has_more: bool,
}

/// An entry of a list, whose id is the cursor of the next page.
#[derive(Deserialize)]
pub struct Listed<T> {
    pub id: String,
    #[serde(flatten)]
    pub item: T,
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
    /// Returns the reason why the last attempt to pay has failed, such as `insufficient_funds`.
    pub fn failure(&self) -> Option<&str> {
        self.last_payment_error.as_ref().map(ApiError::reason)
    }

    /// Returns the ten newest refunds of a successful intent, which is all that Stripe embeds.
    pub fn newest_refunds(&self) -> Result<List<Refund>, GatewayError> {
        List::deserialize(&self.latest_charge["refunds"])
            .map_err(|_| GatewayError::in_doubt("invalid response: the intent lacks its refunds"))
    }

    /// Returns true if the intent has ever had a dispute, whatever has become of it.
    pub fn was_disputed(&self) -> bool {
        self.latest_charge["disputed"] == true
    }

    pub fn metadata_id(&self, name: &str) -> Option<Uuid> {
        self.metadata[name].as_str()?.parse().ok()
    }
}

#[derive(Deserialize)]
pub struct Refund {
    pub amount: i64,
    pub status: String,
    pub failure_reason: Option<String>,
}

/// A customer's request to their bank for the money: <https://docs.stripe.com/api/disputes/object>.
#[derive(Deserialize)]
pub struct Dispute {
    pub amount: i64,
    pub status: String,
    /// True during an inquiry, in which the bank only asks questions and has taken no money.
    pub is_charge_refundable: bool,
    pub payment_intent: Option<String>,
    #[serde(default)]
    payment_method_details: Value,
}

impl Dispute {
    /// Returns true if the customer has the disputed amount back. Stripe prevents a chargeback either
    /// with a *resolution*, which is a refund, or with a *block*, which moves no money:
    /// <https://docs.stripe.com/radar/rules/disputes>.
    pub fn is_lost(&self) -> bool {
        let is_resolution = self.payment_method_details["card"]["case_type"] == "resolution";
        self.status == "lost" || (self.status == "prevented" && is_resolution)
    }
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

    pub fn in_doubt(&self, response: &Response) -> GatewayError {
        let problem = format!("{}: {}", response.status, self.reason());
        GatewayError::in_doubt(response.describe(problem))
    }
}
