//! The books of the fake Stripe: its PaymentIntents, and what can happen to them. The rules are those
//! of <https://docs.stripe.com/payments/paymentintents/lifecycle>, <https://docs.stripe.com/refunds> and
//! <https://docs.stripe.com/disputes/how-disputes-work>.

use std::collections::HashMap;
use std::time::SystemTime;

use serde_json::{Value, json};
use uuid::Uuid;

use crate::ledger::LedgerCharge;

/// A PaymentIntent at the fake Stripe.
#[derive(Debug, Clone)]
pub struct StripeIntent {
    /// Stripe's id.
    pub id: String,
    /// Stripe's status, such as `requires_action`.
    pub status: &'static str,
    /// The status of each refund, oldest first.
    pub refunds: Vec<&'static str>,
    /// How many of the refunds were requested through the API, and not in the dashboard.
    pub api_refunds: usize,
    /// From the metadata of the last refund, which inherits nothing from its intent.
    pub(crate) refund_payment_id: Option<Uuid>,
    /// From the metadata; `None` if the intent is not ours.
    pub payment_id: Option<Uuid>,
    /// From the metadata; `None` if the intent is not ours.
    pub order_id: Option<Uuid>,
    pub(crate) amount: i64,
    pub(crate) created: u64,
    currency: String,
    decline_code: Option<&'static str>,
    /// The status of a dispute over the whole amount.
    pub(crate) dispute: Option<&'static str>,
}

impl StripeIntent {
    /// Reads the form of a create request.
    pub(crate) fn new(form: &HashMap<String, String>) -> Self {
        let field = |name: &str| form.get(name).map_or("", String::as_str);
        Self {
            id: format!("pi_{}", Uuid::new_v4().simple()),
            status: "requires_confirmation",
            refunds: Vec::new(),
            api_refunds: 0,
            refund_payment_id: None,
            payment_id: field("metadata[payment_id]").parse().ok(),
            order_id: field("metadata[order_id]").parse().ok(),
            amount: field("amount").parse().unwrap_or_default(),
            created: unix_time(),
            currency: field("currency").to_owned(),
            decline_code: None,
            dispute: None,
        }
    }

    /// The customer pays on the checkout page, with any card. That works until the intent is
    /// cancelled, even after a failed attempt.
    pub fn pay(&mut self) {
        if matches!(self.status, "requires_action" | "requires_payment_method") {
            self.status = "succeeded";
            self.decline_code = None;
        }
    }

    /// An attempt to pay fails, for example at 3-D Secure. The intent waits for another card.
    pub fn fail(&mut self, decline_code: &'static str) {
        if matches!(self.status, "requires_confirmation" | "requires_action") {
            self.status = "requires_payment_method";
            self.decline_code = Some(decline_code);
        }
    }

    /// The customer's bank sends the last refund back.
    pub fn return_refund(&mut self) {
        if let Some(refund) = self.refunds.last_mut() {
            *refund = "failed";
        }
    }

    /// Somebody refunds the whole amount in the dashboard.
    pub fn refund_in_dashboard(&mut self) {
        if self.is_refundable() {
            self.refunds.push("succeeded");
            self.refund_payment_id = None;
        }
    }

    /// The bank decides for the customer. The intent still says `succeeded`, and has no refund.
    pub fn lose_dispute(&mut self) {
        self.dispute = Some("lost");
    }

    /// A dispute inherits no metadata from its intent.
    pub(crate) fn dispute_to_json(&self) -> Option<Value> {
        Some(json!({
            "id": self.id.replace("pi_", "du_"), "status": self.dispute?, "amount": self.amount,
            "payment_intent": self.id, "is_charge_refundable": false, "metadata": {},
        }))
    }

    pub(crate) fn is_refundable(&self) -> bool {
        self.status == "succeeded"
            && self.dispute.is_none()
            && self.refunds.iter().all(|refund| *refund == "failed")
    }

    /// Like any update, a cancellation clears `last_payment_error`.
    pub(crate) fn cancel(&mut self) {
        self.status = "canceled";
        self.decline_code = None;
    }

    pub(crate) fn to_json(&self) -> Value {
        let refunds = self.refunds.iter().rev().map(|status| {
            let reason = (*status == "failed").then_some("expired_or_canceled_card");
            json!({"amount": self.amount, "status": status, "failure_reason": reason})
        });
        let charge = json!({
            "refunds": {"data": refunds.collect::<Vec<_>>(), "has_more": false},
            "disputed": self.dispute.is_some(),
        });
        let metadata = match self.payment_id {
            Some(id) => json!({"payment_id": id, "order_id": self.order_id}),
            None => json!({}),
        };
        json!({
            "id": self.id, "status": self.status, "amount": self.amount, "currency": self.currency,
            "created": self.created, "metadata": metadata,
            "last_payment_error": self.decline_code.map(card_error),
            "latest_charge": (self.status == "succeeded").then_some(charge),
        })
    }

    /// Returns the object of a webhook about this intent. A charge has a copy of its intent's metadata,
    /// but a refund has only the metadata of its own request.
    pub(crate) fn webhook_object(&self, event_type: &str) -> Value {
        if !event_type.starts_with("refund.") && event_type != "charge.refund.updated" {
            return json!({"metadata": self.to_json()["metadata"]});
        }
        let metadata = match self.refund_payment_id {
            Some(id) => json!({"payment_id": id}),
            None => json!({}),
        };
        json!({"payment_intent": self.id, "status": self.refunds.last(), "metadata": metadata})
    }

    /// Returns `None` for an intent that is not ours, or that nobody has confirmed.
    pub(crate) fn to_ledger(&self) -> Option<LedgerCharge> {
        let status = match self.status {
            "requires_confirmation" => return None,
            "canceled" => "declined",
            "succeeded" if self.refunds.contains(&"succeeded") => "refunded",
            "succeeded" if self.dispute == Some("lost") => "refunded",
            "succeeded" => "captured",
            // The customer can still pay.
            _ => "pending",
        };
        Some(LedgerCharge {
            id: self.id.clone(),
            payment_id: self.payment_id?,
            order_id: self.order_id?,
            amount: self.amount,
            currency: self.currency.to_uppercase(),
            status,
            reason: self.decline_code,
            next: None,
        })
    }
}

pub(crate) fn card_error(decline_code: &str) -> Value {
    json!({"type": "card_error", "code": "card_declined", "decline_code": decline_code})
}

pub(crate) fn unix_time() -> u64 {
    let since_epoch = SystemTime::UNIX_EPOCH.elapsed();
    since_epoch.unwrap_or_default().as_secs()
}
