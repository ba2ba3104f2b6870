//! Appends the event of a payment's change.

use outbox_core::{AppendError, EventContext, Transaction};

use crate::events::{PaymentCaptured, PaymentDeclined, PaymentRefunded};
use crate::payment::{Payment, Status};

/// Appends the event of the payment's current status, at its current version.
pub fn append(
    tx: &mut Transaction,
    cause: &EventContext,
    payment: &Payment,
) -> Result<(), AppendError> {
    // A timeout may have captured this payment before a restore, and `OrderCreated` captures it
    // afterwards. Both must give the event the same id, or it would be published twice. So the id
    // follows from the payment, not the cause.
    let tx = tx.with_context(&cause.clone().with_id_seed(payment.id));
    let Payment {
        id: payment_id,
        order_id,
        amount,
        version,
        ..
    } = payment.clone();
    match payment.status {
        Status::Captured => tx.append(
            payment_id,
            version,
            &PaymentCaptured {
                payment_id,
                order_id,
                amount,
            },
        )?,
        Status::Declined => {
            let reason = payment.reason.clone().unwrap_or_default();
            tx.append(
                payment_id,
                version,
                &PaymentDeclined {
                    payment_id,
                    order_id,
                    amount,
                    reason,
                },
            )?
        }
        Status::Refunded => tx.append(
            payment_id,
            version,
            &PaymentRefunded {
                payment_id,
                order_id,
                amount,
            },
        )?,
        Status::Pending | Status::RefundPending => return Ok(()),
    };
    Ok(())
}
