//! Appends the events of a payment. Event 1 is `PaymentCaptured` or `PaymentDeclined`, and event 2
//! is `PaymentRefunded`.

use outbox_core::{AppendError, EventContext, Transaction};

use crate::events::{PaymentCaptured, PaymentDeclined, PaymentRefunded};
use crate::payment::{Payment, Status, public_reason};

/// Appends the events that the payment has gained since it had `old_version`.
pub fn append_since(
    tx: &mut Transaction,
    cause: &EventContext,
    payment: &Payment,
    old_version: i64,
) -> Result<(), AppendError> {
    // `OrderCreated` and a timeout can both capture a payment. If one of them repeats what the other
    // has done, the event must get the same id, so the id follows from the payment and not from the
    // cause.
    let tx = tx.with_context(&cause.clone().with_id_seed(payment.id));
    let payment_id = payment.id;
    let order_id = payment.order_id;
    for version in old_version + 1..=payment.version {
        let amount = payment.amount.clone();
        match (version, payment.status) {
            (1, Status::Declined) => {
                let reason = public_reason(payment.reason.as_deref().unwrap_or_default());
                let declined = PaymentDeclined {
                    payment_id,
                    order_id,
                    amount,
                    reason: reason.to_owned(),
                };
                tx.append(payment_id, version, &declined)?
            }
            (1, _) => {
                let captured = PaymentCaptured {
                    payment_id,
                    order_id,
                    amount,
                };
                tx.append(payment_id, version, &captured)?
            }
            _ => {
                let refunded = PaymentRefunded {
                    payment_id,
                    order_id,
                    amount,
                };
                tx.append(payment_id, version, &refunded)?
            }
        };
    }
    Ok(())
}

/// Gives the payment the outcome that was published for it, if its event has been handled before.
///
/// The gateway alone cannot tell that outcome. For example, a refunded charge may belong to an order
/// that was paid and then cancelled, or to an order that was declined at its deadline. Other services
/// have acted on the first answer, so the second answer must be the same.
pub async fn keep_published_outcome(
    tx: &mut Transaction,
    cause: &EventContext,
    payment: &mut Payment,
) -> Result<(), AppendError> {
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
    // These events get their former ids, so the library does not publish them again.
    append_since(tx, cause, payment, old_version)
}
