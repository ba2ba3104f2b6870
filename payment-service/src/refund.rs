//! Refunds on `OrderCancelled`.

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};

use crate::orders::OrderCancelled;
use crate::settlement::{Report, Settlement};
use crate::{restore, store};

pub struct RefundHandler(pub Settlement);

impl ExternalHandler<OrderCancelled> for RefundHandler {
    /// `None` if the gateway holds no money for the order.
    type Output = Option<Report>;

    async fn call(&self, event: &Received<OrderCancelled>) -> Result<Option<Report>, HandlerError> {
        let settlement = &self.0;
        // Like a charge intent, the request is committed before the call, so that a retry knows
        // that it is one.
        let requested = store::request_refund(
            &settlement.db,
            event.data.order_id,
            event.envelope.appended_at(),
        )
        .await?;
        let Some((payment, is_repeat)) = requested else {
            return Ok(None);
        };
        let report = if is_repeat {
            settlement.check(&payment).await?
        } else {
            settlement.refund(&payment, None).await?
        };
        Ok(Some(report))
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCancelled>,
        report: &Option<Report>,
    ) -> Result<(), HandlerError> {
        restore::ensure_refund_request(tx, event.data.order_id).await?;
        self.0
            .store(tx, &event.envelope.context, report.as_ref())
            .await
    }
}
