//! Works out where the money of an intent is, from its status, its refunds and its disputes.

use super::api::Api;
use super::objects::{Dispute, Intent, Refund};
use crate::{Charge, ChargeStatus, GatewayError};

/// Stripe fails a pending refund for this reason when a dispute begins. The card is not at fault, so
/// another refund can succeed after the dispute.
const OVERTAKEN_BY_DISPUTE: &str = "charge_for_pending_refund_disputed";

/// Translates an intent into the service's terms. Only an intent with a dispute or with more than ten
/// refunds costs a request. Stripe describes each status at
/// <https://docs.stripe.com/payments/paymentintents/lifecycle>.
pub async fn to_charge(api: &Api, intent: &Intent) -> Result<Charge, GatewayError> {
    Ok(to_charge_and_overpaid(api, intent).await?.0)
}

/// Also returns [`ListedCharge::overpaid`](crate::ListedCharge::overpaid).
pub async fn to_charge_and_overpaid(
    api: &Api,
    intent: &Intent,
) -> Result<(Charge, i64), GatewayError> {
    let mut overpaid = 0;
    let status = match &*intent.status {
        // `requires_payment_method` follows a failed attempt. That is not a decline yet, because the
        // customer can still pay the intent with another card.
        "requires_confirmation" | "requires_payment_method" => ChargeStatus::Prepared,
        "requires_action" | "requires_capture" | "processing" => ChargeStatus::Pending,
        "succeeded" => {
            let of_intent = ("payment_intent", &*intent.id);
            let mut refunds = intent.newest_refunds()?;
            if refunds.has_more {
                refunds.data = api.list_all("refunds", of_intent).await?;
            }
            let mut disputes = Vec::new();
            if intent.was_disputed() {
                disputes = api.list_all("disputes", of_intent).await?;
            }
            overpaid = returned_beyond(intent.amount, &refunds.data, &disputes);
            status_after_capture(intent.amount, &refunds.data, &disputes)
        }
        "canceled" => ChargeStatus::Declined(intent.failure().unwrap_or("cancelled").to_owned()),
        other => {
            return Err(GatewayError::in_doubt(format!(
                "the intent has the unknown status {other:?}"
            )));
        }
    };
    let id = intent.id.clone();
    Ok((Charge { id, status }, overpaid))
}

fn sum_of(refunds: &[Refund], statuses: &[&str]) -> i64 {
    let refunds = refunds
        .iter()
        .filter(|refund| statuses.contains(&&*refund.status));
    refunds.map(|refund| refund.amount).sum()
}

/// A resolution does not count here, because Stripe may list its money as a refund too. And a dispute
/// alone can be a tenth larger than its charge, because of the exchange rate.
fn returned_beyond(amount: i64, refunds: &[Refund], disputes: &[Dispute]) -> i64 {
    let lost = disputes.iter().filter(|dispute| dispute.status == "lost");
    let lost: i64 = lost.map(|dispute| dispute.amount).sum();
    let lost = if 10 * lost <= 11 * amount {
        lost.min(amount)
    } else {
        lost
    };
    (lost + sum_of(refunds, &["succeeded"]) - amount).max(0)
}

/// Only the whole amount counts. A charge of 100 euros of which somebody has refunded 30 is still
/// captured, and is refunded once the shop also loses a dispute over the other 70.
///
/// A bank converts a dispute at another exchange rate than the charge, so a dispute over nine tenths
/// of what is left counts as one over all of it.
fn status_after_capture(amount: i64, refunds: &[Refund], disputes: &[Dispute]) -> ChargeStatus {
    // Stripe may list the money of a resolution as a refund too, and it must not count twice.
    let is_listed_as_refund = |dispute: &Dispute| {
        dispute.status == "prevented"
            && refunds
                .iter()
                .any(|refund| refund.amount == dispute.amount && refund.status == "succeeded")
    };
    let lost = disputes
        .iter()
        .filter(|dispute| dispute.is_lost() && !is_listed_as_refund(dispute));
    let lost: i64 = lost.map(|dispute| dispute.amount).sum();
    let is_all_back = |statuses| 10 * lost >= 9 * (amount - sum_of(refunds, statuses));
    if is_all_back(&["succeeded"]) {
        return ChargeStatus::Refunded;
    }
    if is_all_back(&["succeeded", "pending", "requires_action"]) {
        return ChargeStatus::RefundPending;
    }
    if disputes.iter().any(blocks_refund) {
        return ChargeStatus::Disputed;
    }
    refunds
        .iter()
        .filter(|refund| matches!(&*refund.status, "failed" | "canceled"))
        .map(|refund| refund.failure_reason.as_ref().unwrap_or(&refund.status))
        .find(|reason| *reason != OVERTAKEN_BY_DISPUTE)
        .map_or(ChargeStatus::Captured, |reason| {
            ChargeStatus::RefundFailed(reason.clone())
        })
}

/// The closed statuses are listed, and not the open ones, because Stripe adds stages such as appeals.
fn blocks_refund(dispute: &Dispute) -> bool {
    let is_closed = matches!(
        &*dispute.status,
        "won" | "lost" | "warning_closed" | "prevented"
    );
    !is_closed && !dispute.is_charge_refundable
}

#[test]
fn a_second_lost_dispute_is_overpaid_but_an_exchange_rate_is_not() {
    let lost = |amount: i64| {
        let dispute =
            serde_json::json!({"amount": amount, "status": "lost", "is_charge_refundable": false});
        serde_json::from_value(dispute).unwrap()
    };
    assert_eq!(returned_beyond(500, &[], &[lost(550)]), 0);
    assert_eq!(returned_beyond(500, &[], &[lost(500), lost(500)]), 500);
}
