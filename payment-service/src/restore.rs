//! What a restored backup means for a payment. The main path can be read without this file.
//!
//! After a restore, the gateway may show a charge as refunded that the database does not know, or
//! knows as pending. Was its order paid and then cancelled, or never paid? The gateway cannot tell.
//! The stream can, and the reconciler has copied its events back into the outbox before any handler
//! runs.

use outbox_core::{DomainEvent, EventContext, HandlerError, Transaction};

use crate::events::{self, PaymentCaptured};
use crate::payment::Payment;
use crate::publish;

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
