//! Refunds the customer on `OrderCancelled`.
//!
//! A refund takes the same three steps as a charge: record the request, look the charge up if an
//! earlier call may have happened, and call the gateway.

use outbox_core::{EarlierCalls, ExternalHandler, HandlerError, Received, Transaction};

use crate::orders::OrderCancelled;
use crate::payment::Status;
use crate::settlement::{Checked, Settlement};
use crate::store::{self, RefundRecord};

pub struct RefundHandler(pub Settlement);

impl ExternalHandler<OrderCancelled> for RefundHandler {
    /// `None` if the order has no payment that holds money.
    type Output = Option<Checked>;

    async fn call(
        &self,
        event: &Received<OrderCancelled>,
    ) -> Result<Option<Checked>, HandlerError> {
        let settlement = &self.0;
        let order_id = event.data.order_id;
        let record = store::request_refund(&settlement.db, order_id).await?;
        let payment = store::find_by_order(&settlement.db, order_id).await?;
        let Some(payment) =
            payment.filter(|p| !matches!(p.status, Status::Declined | Status::Refunded))
        else {
            return Ok(None);
        };
        let is_first_call =
            record == RefundRecord::New && event.earlier_calls().await? == EarlierCalls::Recorded;
        let checked = match &payment.charge_id {
            Some(charge_id) if is_first_call => settlement.refund(&payment, charge_id).await?,
            _ => settlement.check(&payment).await?,
        };
        Ok(Some(checked))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCancelled>,
        checked: &Option<Checked>,
    ) -> Result<(), HandlerError> {
        match checked {
            Some(checked) => self.0.store(tx, &event.envelope.context, checked).await,
            None => Ok(()),
        }
    }
}
