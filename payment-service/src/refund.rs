//! Refunds the customer when `OrderCancelled` arrives.
//!
//! The events of an order take effect in sequence, so the handler of `OrderCreated` has finished by
//! now. The response to a refund can be lost like the response to a charge, so a refund takes the
//! same three steps:
//!
//! 1. Commit a record of the request, here `refund_requested_at` in the payment's row.
//! 2. If an earlier call may have happened, look the charge up.
//! 3. Ask the gateway for the refund, unless the look-up shows that no refund is needed.

use outbox_core::{EarlierCalls, ExternalHandler, HandlerError, Received, Transaction};
use uuid::Uuid;

use crate::orders::OrderCancelled;
use crate::payment::{Report, Status};
use crate::settlement::Settlement;
use crate::store::{self, RefundRecord};

/// The handler of `OrderCancelled`.
pub struct RefundHandler(pub Settlement);

impl ExternalHandler<OrderCancelled> for RefundHandler {
    /// The payment's id, and the gateway's report. The output is `None` if there is nothing to refund,
    /// because the order has no payment or because the payment is declined or refunded already.
    type Output = Option<(Uuid, Report)>;

    async fn call(&self, event: &Received<OrderCancelled>) -> Result<Self::Output, HandlerError> {
        let settlement = &self.0;
        let db = settlement.outbox.pool();
        let order_id = event.data.order_id;
        let record = store::request_refund(db, order_id).await?;
        let payment = store::find_by_order(db, order_id).await?;
        let Some(payment) =
            payment.filter(|p| !matches!(p.status, Status::Declined | Status::Refunded))
        else {
            return Ok(None);
        };
        // Only a call that is certainly the first may skip the look-up. A new record does not prove
        // that on its own, because a restored backup may have lost an earlier record.
        let is_first_call =
            record == RefundRecord::New && event.earlier_calls().await? == EarlierCalls::Recorded;
        let report = match &payment.charge_id {
            Some(charge_id) if is_first_call => settlement.refund(&payment, charge_id).await?,
            _ => settlement.check(&payment, 0).await?,
        };
        Ok(Some((payment.id, report)))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCancelled>,
        output: &Self::Output,
    ) -> Result<(), HandlerError> {
        match output {
            Some((id, report)) => self.0.store(tx, &event.envelope.context, *id, report).await,
            None => Ok(()),
        }
    }
}
