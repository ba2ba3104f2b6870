//! Brings a stored payment and its charge at the gateway to the same final state.
//!
//! A payment is not always final at once: the customer may have to pass 3-D Secure, or a bank may
//! take days for a refund. Such a payment gets a [`CheckPayment`] timeout. The handler of that
//! timeout looks the charge up, refunds the charge if the money must go back, stores the result, and
//! schedules the next timeout. No event of the order waits for all this, so a cancellation reaches a
//! pending charge at once.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    DomainEvent, EventContext, ExternalHandler, HandlerError, Received, Transaction, timeouts,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use uuid::Uuid;

use crate::gateway::{Charge, ChargeQuery, ChargeStatus, Gateway, GatewayError, RefundRequest};
use crate::payment::{EXPIRED, Found, Payment, Report, Status};
use crate::store::RefundRecord;
use crate::{events, publish, store};

/// The timeout that looks a payment up.
#[derive(Debug, Serialize, Deserialize)]
pub struct CheckPayment {
    pub payment_id: Uuid,
}

impl DomainEvent for CheckPayment {
    const AGGREGATE: &'static str = events::AGGREGATE;
    const TYPE: &'static str = "CheckPayment";
}

#[derive(Clone)]
pub struct Settlement {
    pub db: PgPool,
    pub gateway: Arc<dyn Gateway>,
    /// `GATEWAY_PROCESSING_TIME`.
    pub processing_time: Duration,
    /// `PAYMENT_DEADLINE`.
    pub deadline: Duration,
}

/// What the gateway has said about a stored payment.
pub struct Checked {
    payment_id: Uuid,
    pub report: Report,
}

impl ExternalHandler<CheckPayment> for Settlement {
    /// `None` if there is no such payment.
    type Output = Option<Checked>;

    async fn call(
        &self,
        timeout: &Received<CheckPayment>,
    ) -> Result<Option<Checked>, HandlerError> {
        match store::find(&self.db, timeout.data.payment_id).await? {
            Some(payment) => Ok(Some(self.check(&payment).await?)),
            None => Ok(None),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<CheckPayment>,
        checked: &Option<Checked>,
    ) -> Result<(), HandlerError> {
        match checked {
            Some(checked) => self.store(tx, &timeout.envelope.context, checked).await,
            None => Ok(()),
        }
    }
}

impl Settlement {
    /// Looks the charge up, and refunds the charge if its money must go back.
    pub async fn check(&self, payment: &Payment) -> Result<Checked, HandlerError> {
        let query = ChargeQuery::recorded(payment.id, payment.charge_id.as_deref());
        self.check_with(payment, &query).await
    }

    /// As [`Self::check`], with the caller's own query for the look-up.
    pub async fn check_with(
        &self,
        payment: &Payment,
        query: &ChargeQuery<'_>,
    ) -> Result<Checked, HandlerError> {
        let found = match self.gateway.look_up(query).await {
            Ok(Some(charge)) => return self.settle(payment, charge).await,
            Ok(None) if payment.charge_id.is_none() => Found::NoChargeYet,
            Ok(None) => Found::Error("the gateway does not know the charge".to_owned()),
            // The deadline must hold even if the gateway fails.
            Err(error) if payment.is_overdue(self.deadline) => Found::Error(error.to_string()),
            Err(error) => return Err(error.retry()),
        };
        Ok(self.checked(payment, found))
    }

    /// Decides what to do about the charge that a look-up has found.
    async fn settle(&self, payment: &Payment, mut charge: Charge) -> Result<Checked, HandlerError> {
        // The payment was refunded before this look-up began, and the gateway has the money again.
        if payment.status == Status::Refunded && charge.status == ChargeStatus::Captured {
            charge.status = ChargeStatus::RefundFailed("the money has come back".to_owned());
        }
        if !payment.needs_refund(&charge.status, self.deadline) {
            return Ok(self.checked(payment, Found::Charge(charge)));
        }
        // Nobody has cancelled the order, so the request is not on record yet. If another check has
        // captured the payment in the meantime, the order is paid and keeps its money.
        if payment.refund_requested_at.is_none()
            && store::expire(&self.db, payment).await? == RefundRecord::Unchanged
        {
            return Ok(self.checked(payment, Found::Charge(charge)));
        }
        self.refund(payment, &charge.id).await
    }

    /// Asks for the money back. The caller has committed `refund_requested_at`.
    pub async fn refund(
        &self,
        payment: &Payment,
        charge_id: &str,
    ) -> Result<Checked, HandlerError> {
        let request = RefundRequest {
            key: refund_key(charge_id, payment.refund_age(), self.processing_time),
            payment_id: payment.id,
            order_id: payment.order_id,
            charge_id: charge_id.to_owned(),
            amount: payment.amount.amount,
            currency: payment.amount.currency.clone(),
        };
        let found = match self.gateway.refund(&request).await {
            Ok(status) => Found::Charge(Charge {
                id: request.charge_id,
                status,
            }),
            // Perhaps the charge is refunded already. The next look-up will tell.
            Err(GatewayError::Rejected(reason)) => Found::Error(reason),
            // A retry would store nothing. But an overdue payment must be declined now, and for a
            // declined payment only the stored error raises the alert.
            Err(error)
                if payment.is_overdue(self.deadline) || payment.status == Status::Declined =>
            {
                Found::Error(error.to_string())
            }
            Err(error) => return Err(error.retry()),
        };
        Ok(self.checked(payment, found))
    }

    /// An overdue payment is declined, unless `found` gives it another outcome.
    fn checked(&self, payment: &Payment, found: Found) -> Checked {
        let is_overdue = payment.is_overdue(self.deadline);
        Checked {
            payment_id: payment.id,
            report: Report {
                found,
                decline_reason: is_overdue.then(|| EXPIRED.to_owned()),
            },
        }
    }

    /// Stores the result of a check.
    pub async fn store(
        &self,
        tx: &mut Transaction,
        context: &EventContext,
        checked: &Checked,
    ) -> Result<(), HandlerError> {
        let mut payment = store::lock(tx, checked.payment_id).await?;
        publish::keep_published_outcome(tx, context, &mut payment).await?;
        self.apply(tx, context, &mut payment, &checked.report)
            .await?;
        Ok(store::update(tx, &payment).await?)
    }

    /// Makes the payment follow the report, appends the payment's new events, and schedules the next
    /// look-up unless the payment is final. The caller writes the payment's row.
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
        publish::append_since(tx, context, payment, old_version)?;

        if let (None, Some(error)) = (old_error, &payment.refund_error) {
            tracing::error!(
                event_id = %payment.id, order_id = %payment.order_id, correlation_id = context.correlation_id, error,
                "a payment is not refunded; outboxctl status reports it until it is"
            );
        }
        if let Some(delay) = payment.next_check(&report.found, self.deadline) {
            let check = CheckPayment {
                payment_id: payment.id,
            };
            timeouts::schedule(tx.with_context(context), payment.id, delay, &check).await?;
        }
        Ok(())
    }
}

/// The idempotency key of a refund that was first requested `age` ago.
///
/// A gateway replays its response to a key, even a rejection or a 500, so one key could block a
/// refund for a day. The key therefore changes after each `period`. That is safe, because each
/// repeat follows a look-up, and because no provider returns more than it took.
fn refund_key(charge_id: &str, age: Duration, period: Duration) -> Uuid {
    let first = Uuid::new_v5(&Uuid::NAMESPACE_OID, charge_id.as_bytes());
    match age.as_millis() / period.as_millis().max(1) {
        0 => first,
        periods => Uuid::new_v5(&first, &periods.to_be_bytes()),
    }
}
