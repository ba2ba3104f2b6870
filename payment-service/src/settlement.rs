//! Brings a stored payment and its charge at the gateway to the same final state.
//!
//! A payment is not always final at once, because the customer may have to pass 3-D Secure, or
//! because a bank may take days for a refund. The service then schedules a [`CheckPayment`]
//! timeout, which is a message to itself that arrives after a delay. The handler of that timeout:
//!
//! 1. looks the charge up,
//! 2. refunds the charge if the money must go back,
//! 3. stores the result, and schedules the next timeout unless the payment is now final.
//!
//! You might expect `OrderCreated` to be retried until its charge is final. But the events of an
//! order take effect in sequence, so `OrderCancelled` would have to wait behind those retries. With
//! a timeout, no event of the order waits, and a cancellation reaches a pending charge at once.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    DomainEvent, EventContext, ExternalHandler, HandlerError, Outbox, Received, Transaction,
    timeouts,
};
use payment_gateway::{Charge, ChargeQuery, ChargeStatus, GatewayError, RefundRequest};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::gateway::guard::Guard;
use crate::gateway::retry;
use crate::payment::{CAME_BACK, EXPIRED, MAX_ERRORS_AFTER_WRITE_OFF, Payment, Report, Status};
use crate::store::RefundRecord;
use crate::{events, outbox, store};

/// The timeout that tells the service to look the charge of a payment up again.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckPayment {
    pub payment_id: Uuid,
    /// How many look-ups in a row have failed since the payment was written off.
    #[serde(default)]
    pub errors: u32,
}

impl DomainEvent for CheckPayment {
    const AGGREGATE: &'static str = events::AGGREGATE;
    const TYPE: &'static str = "CheckPayment";
}

/// The handler of `CheckPayment`. The other handlers use its methods too, so that a payment follows
/// the same rules whichever message has prompted the change.
#[derive(Clone)]
pub struct Settlement {
    pub outbox: Outbox,
    pub guard: Arc<Guard>,
    /// How long the gateway may go on working on a request that has timed out here
    /// (`GATEWAY_PROCESSING_TIME`).
    pub processing_time: Duration,
    /// How long an order may stay unpaid after it was placed (`PAYMENT_DEADLINE`).
    pub deadline: Duration,
}

impl ExternalHandler<CheckPayment> for Settlement {
    /// The output is `None` if the payment does not exist.
    type Output = Option<Report>;

    async fn call(&self, timeout: &Received<CheckPayment>) -> Result<Option<Report>, HandlerError> {
        match store::find(self.outbox.pool(), timeout.data.payment_id).await? {
            Some(payment) => Ok(Some(self.check(&payment, timeout.data.errors).await?)),
            None => Ok(None),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<CheckPayment>,
        report: &Option<Report>,
    ) -> Result<(), HandlerError> {
        let Some(report) = report else { return Ok(()) };
        let context = &timeout.envelope.context;
        let payment_id = timeout.data.payment_id;
        self.store(tx, context, payment_id, report).await
    }
}

impl Settlement {
    /// Looks the charge up, and refunds the charge if its money must go back. This method calls the
    /// gateway, so it belongs in a handler's `call`. Pass the result to `store` in `handle`.
    /// `errors` is that of the [`CheckPayment`], or 0 for any other message.
    pub async fn check(&self, payment: &Payment, errors: u32) -> Result<Report, HandlerError> {
        let query = ChargeQuery::recorded(payment.id, payment.charge_id.as_deref());
        // A failed look-up leads to a retry even after the deadline, because the customer may have
        // paid in time.
        let gateway = &self.guard.account().await?.gateway;
        let charge = match gateway.look_up(&query).await {
            // An operator has taken this money over, so nobody would end the retries of a look-up
            // that fails for this charge alone. But a refund may have completed, so a short outage
            // is no reason to give up. The other errors, such as a 429, never concern one charge.
            Err(
                error @ GatewayError::InDoubt {
                    retry_after: None, ..
                },
            ) if payment.written_off_at.is_some() => {
                return Ok(match errors + 1 {
                    MAX_ERRORS_AFTER_WRITE_OFF.. => Report::Expired(error.to_string()),
                    errors => Report::Unanswered { errors },
                });
            }
            result => result.map_err(retry)?,
        };
        let unknown = "the gateway does not know the charge".to_owned();
        Ok(match charge {
            Some(charge) => self.settle(payment, charge).await?,
            None if payment.charge_id.is_none() => Report::NoChargeYet(EXPIRED.to_owned()),
            None if payment.is_overdue(self.deadline) => Report::Expired(unknown),
            None => Report::Error(unknown),
        })
    }

    /// Decides what to do about the charge that a look-up has found.
    async fn settle(&self, payment: &Payment, mut charge: Charge) -> Result<Report, HandlerError> {
        // The payment was already refunded when this look-up began, so "captured" cannot be a stale
        // answer. The refund has come back to the gateway, for example from a closed card,
        // or a bank has reversed its decision on a dispute.
        if payment.status == Status::Refunded && charge.status == ChargeStatus::Captured {
            charge.status = ChargeStatus::RefundFailed(CAME_BACK.to_owned());
        }
        if !payment.needs_refund(&charge.status, self.deadline) {
            return Ok(Report::Charge(charge));
        }
        // If nobody has cancelled the order, the refund request is not on record yet, and must be
        // committed before the call. `Unchanged` means that another check has changed the payment
        // in the meantime. If that check has captured the payment, the order is paid and must keep
        // its money.
        if payment.refund_requested_at.is_none()
            && store::expire(self.outbox.pool(), payment).await? == RefundRecord::Unchanged
        {
            return Ok(Report::Charge(charge));
        }
        self.refund(payment, &charge.id).await
    }

    /// Asks the gateway to return the money. The caller must have committed `refund_requested_at`,
    /// because otherwise a concurrent check could mark the order as paid while its money goes back.
    pub async fn refund(&self, payment: &Payment, charge_id: &str) -> Result<Report, HandlerError> {
        let request = RefundRequest {
            key: refund_key(charge_id, payment.refund_age(), self.processing_time),
            payment_id: payment.id,
            order_id: payment.order_id,
            charge_id: charge_id.to_owned(),
            amount: payment.amount.amount,
            currency: payment.amount.currency.clone(),
        };
        let report = match self.guard.account().await?.gateway.refund(&request).await {
            Ok(status) => Report::Charge(Charge {
                id: request.charge_id,
                status,
            }),
            // The gateway may have refused because the charge is refunded already. The next look-up
            // will show whether that is so.
            Err(GatewayError::Rejected(reason)) => Report::Error(reason),
            // Other failures normally lead to a retry, which stores nothing. But a declined payment
            // raises the alert only once its error is stored.
            Err(error) if payment.status == Status::Declined => Report::Error(error.to_string()),
            Err(error) => return Err(retry(error)),
        };
        Ok(report)
    }

    /// Stores the result of a check, in the handler's transaction. The payment is read again under
    /// a lock, because another handler may have changed the payment during the call to the gateway.
    pub async fn store(
        &self,
        tx: &mut Transaction,
        context: &EventContext,
        payment_id: Uuid,
        report: &Report,
    ) -> Result<(), HandlerError> {
        let mut payment = store::lock(tx, payment_id).await?;
        outbox::keep_published_outcome(tx, context, &mut payment).await?;
        self.apply(tx, context, &mut payment, report).await?;
        if payment.status == Status::Pending && report.errors() == 0 {
            store::record_check(tx, payment.id).await?;
        }
        if report.is_disputed() {
            store::record_dispute(tx, payment.id).await?;
        }
        Ok(store::update(tx, &payment).await?)
    }

    /// Changes the payment as the report says, appends the payment's new events, and schedules the
    /// next look-up unless the payment is final. The caller must write the payment's row in the
    /// same transaction.
    pub async fn apply(
        &self,
        tx: &mut Transaction,
        context: &EventContext,
        payment: &mut Payment,
        report: &Report,
    ) -> Result<(), HandlerError> {
        let old_version = payment.version;
        let old_error = payment.refund_error.clone();
        payment.follow(report);
        outbox::append_since(tx, context, payment, old_version)?;

        if let (None, Some(error)) = (old_error, &payment.refund_error)
            && payment.written_off_at.is_none()
        {
            tracing::error!(
                payment_id = %payment.id, order_id = %payment.order_id, correlation_id = context.correlation_id, error,
                "a payment is not refunded; outboxctl status reports it until it is"
            );
        }
        if let Some(delay) = payment.next_check(report, self.deadline) {
            let check = CheckPayment {
                payment_id: payment.id,
                errors: report.errors(),
            };
            timeouts::schedule(tx.with_context(context), payment.id, delay, &check).await?;
        }
        Ok(())
    }
}

/// Returns the idempotency key for a refund that was first requested `age` ago.
///
/// A gateway replays its first response to a key, even a rejection or a 500, so a fixed key could
/// block a refund for a day. The key therefore changes after each `period`. With a period of one
/// minute, requests at 0 and 40 seconds share a key, and a request at 70 seconds has a new key.
///
/// A new key cannot refund the charge twice, because the service looks the charge up before each
/// repeat, and because no provider pays back more than the charge has taken.
fn refund_key(charge_id: &str, age: Duration, period: Duration) -> Uuid {
    let first = Uuid::new_v5(&Uuid::NAMESPACE_OID, charge_id.as_bytes());
    match age.as_millis() / period.as_millis().max(1) {
        0 => first,
        periods => Uuid::new_v5(&first, &periods.to_be_bytes()),
    }
}
