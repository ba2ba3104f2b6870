//! What a restored backup means for a payment. The main path can be read without this file.
//!
//! After a restore, the gateway may show a charge as refunded that the database does not know, or
//! knows as pending. Was its order paid and then cancelled, or never paid? The gateway cannot tell.
//! The stream can, and the reconciler has copied its events back into the outbox before any handler
//! runs.

use outbox_core::{DomainEvent, EventContext, HandlerError, Transaction};
use uuid::Uuid;

use crate::events::{self, PaymentCaptured};
use crate::payment::{Payment, Status};
use crate::{publish, store};

/// Gives a pending payment the outcome that was published for it before a restore, if there is one.
pub async fn repeat_outcome(
    tx: &mut Transaction,
    context: &EventContext,
    payment: &mut Payment,
) -> Result<(), HandlerError> {
    let published = sqlx::query!(
        r#"
        SELECT event_type, payload ->> 'reason' AS reason FROM outbox_events
        WHERE aggregate_type = $1 AND aggregate_id = $2 AND aggregate_sequence = 1
        "#,
        events::AGGREGATE,
        payment.id.to_string(),
    )
    .fetch_optional(&mut **tx)
    .await?;
    let Some(published) = published else {
        return Ok(());
    };
    let has_event = match &*published.event_type {
        PaymentCaptured::TYPE => payment.capture(),
        _ => payment.close(&published.reason.unwrap_or_default()),
    };
    if has_event {
        // The event gets its former id. So it is not published again, and it counts as repeated.
        publish::append(tx, context, payment)?;
    }
    Ok(())
}

/// Fails if a restore has removed the refund request since the call, so that the event is retried
/// and records it again. Without this:
///
/// 1. The service commits the request, and calls the gateway.
/// 2. An operator restores a backup from before the request.
/// 3. The refund fails, and the event commits in the restored database.
/// 4. No row says that the money must go back, so nothing asks again.
pub async fn ensure_refund_request(
    tx: &mut Transaction,
    order_id: Uuid,
) -> Result<(), HandlerError> {
    let Some(payment) = store::find_by_order(&mut **tx, order_id).await? else {
        return Ok(());
    };
    let may_hold_money = matches!(payment.status, Status::Pending | Status::Captured);
    if may_hold_money && payment.refund_requested_at.is_none() {
        return Err(HandlerError::InDoubt(
            "a restore has removed the refund request".into(),
        ));
    }
    Ok(())
}
