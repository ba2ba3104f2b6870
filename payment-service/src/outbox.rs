//! Appends the events of a payment to the outbox, from where the relay publishes them.
//!
//! A payment has at most two events, and its `version` is the sequence of the latest. Event 1 is
//! `PaymentCaptured` or `PaymentDeclined`, and event 2 is `PaymentRefunded`.

use outbox_core::{BoxError, EventContext, Transaction};

use crate::events::{PaymentCaptured, PaymentDeclined, PaymentRefunded};
use crate::payment::{Payment, Status, public_reason};

/// Appends one event for each version that the payment has gained since `old_version`. For example,
/// a captured payment that is refunded goes from version 1 to 2, which appends `PaymentRefunded`.
pub fn append_since(
    tx: &mut Transaction,
    cause: &EventContext,
    payment: &Payment,
    old_version: i64,
) -> Result<(), BoxError> {
    // The library normally derives an event's id from the message that is being handled. But both
    // `OrderCreated` and a timeout can capture a payment, and after a restore either may repeat
    // what the other has done. The repeated event must get the same id, so the id is derived from
    // the payment instead.
    let tx = tx.with_context(&cause.clone().with_id_seed(payment.id));
    let payment_id = payment.id;
    let order_id = payment.order_id;
    for version in old_version + 1..=payment.version {
        let amount = payment.amount.clone();
        let is_first_event = version == 1;
        // Every status is named, so that a new one cannot announce a capture or a refund by accident.
        match (payment.status, is_first_event) {
            (Status::Declined, true) => {
                let reason = public_reason(payment.reason.as_deref().unwrap_or_default());
                let declined = PaymentDeclined {
                    payment_id,
                    order_id,
                    amount,
                    reason: reason.to_owned(),
                };
                tx.append(payment_id, version, &declined)?
            }
            (Status::Captured | Status::RefundPending | Status::Refunded, true) => {
                let captured = PaymentCaptured {
                    payment_id,
                    order_id,
                    amount,
                };
                tx.append(payment_id, version, &captured)?
            }
            (Status::Refunded, false) => {
                let refunded = PaymentRefunded {
                    payment_id,
                    order_id,
                    amount,
                };
                tx.append(payment_id, version, &refunded)?
            }
            (Status::Pending, true | false)
            | (Status::Declined | Status::Captured | Status::RefundPending, false) => {
                let status = payment.status;
                return Err(format!("a payment that is {status:?} has no event {version}").into());
            }
        };
    }
    Ok(())
}

/// Brings the payment up to date with the events that the outbox already holds for it. This
/// normally changes nothing, but after the restore of a backup, the payment's row can be missing or
/// behind its published events.
///
/// Other services have acted on those events, so the payment must reach the same outcome again, and
/// the gateway alone cannot tell which outcome that was. For example, a refunded charge may belong
/// to an order that was paid and then cancelled, or to an order that was declined at its deadline.
pub async fn keep_published_outcome(
    tx: &mut Transaction,
    cause: &EventContext,
    payment: &mut Payment,
) -> Result<(), BoxError> {
    let id = payment.id;
    let old_version = payment.version;
    if payment.version == 0 {
        if tx.find_event::<PaymentCaptured>(id, 1).await?.is_some() {
            payment.capture();
        } else if let Some(declined) = tx.find_event::<PaymentDeclined>(id, 1).await? {
            payment.decline(&declined.reason);
        }
    }
    if payment.version == 1 && tx.find_event::<PaymentRefunded>(id, 2).await?.is_some() {
        payment.complete_refund();
    }
    // These events get the same ids as the first time, so the library recognises them and does not
    // publish them again.
    append_since(tx, cause, payment, old_version)
}
