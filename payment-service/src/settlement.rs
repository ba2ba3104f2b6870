//! Brings a stored payment and its charge at the gateway to the same final state.
//!
//! While a charge or a refund is pending, or a refund fails, the payment has a [`CheckPayment`]
//! timeout. Its handler looks the charge up, refunds if the money must go back, stores what it has
//! seen, and schedules the next timeout. No event waits for that, so a cancellation reaches a
//! pending charge at once.

use std::sync::Arc;
use std::time::Duration;

use outbox_core::{
    DomainEvent, EventContext, ExternalHandler, HandlerError, Received, Transaction, timeouts,
};
use serde::{Deserialize, Serialize};
use sqlx::PgPool;
use uuid::Uuid;

use crate::gateway::{Charge, ChargeStatus, Gateway, GatewayError, Known, RefundRequest};
use crate::payment::{Payment, Status};
use crate::{events, publish, restore, store};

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
    /// How long a closed charge intent is kept.
    pub retention: Duration,
}

/// What the gateway has said about a payment.
pub struct Report {
    payment_id: Uuid,
    /// `None` if it has no charge for it.
    charge: Option<Charge>,
}

impl ExternalHandler<CheckPayment> for Settlement {
    /// `None` if a webhook has come before the payment is stored.
    type Output = Option<Report>;

    async fn call(&self, timeout: &Received<CheckPayment>) -> Result<Option<Report>, HandlerError> {
        match store::find(&self.db, timeout.data.payment_id).await? {
            Some(payment) => Ok(Some(self.check(&payment).await?)),
            None => Ok(None),
        }
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        timeout: &Received<CheckPayment>,
        report: &Option<Report>,
    ) -> Result<(), HandlerError> {
        self.store(tx, &timeout.envelope.context, report.as_ref())
            .await
    }
}

impl Settlement {
    /// Looks the charge up, and refunds it if its money must go back.
    pub async fn check(&self, payment: &Payment) -> Result<Report, HandlerError> {
        let look_up = self.gateway.look_up(
            payment.id,
            payment
                .charge_id
                .as_deref()
                .map_or(Known::Unconfirmed, Known::Id),
        );
        let mut charges = look_up.await.map_err(GatewayError::retry)?;
        charges.retain(|charge| payment.charge_id.as_ref().is_none_or(|id| *id == charge.id));
        let charge = Charge::furthest(charges);
        if !payment.needs_refund(charge.as_ref().map(|charge| &charge.status), self.deadline) {
            return Ok(Report {
                payment_id: payment.id,
                charge,
            });
        }
        // Another check may have captured the payment since it was read. Its order is then paid,
        // and keeps the money.
        if payment.refund_requested_at.is_none() && !store::expire(&self.db, payment).await? {
            return Ok(Report {
                payment_id: payment.id,
                charge,
            });
        }
        self.refund(payment, charge.map(|charge| charge.id)).await
    }

    /// Asks for the money back. `found` is the id of a charge that the payment does not know yet.
    pub async fn refund(
        &self,
        payment: &Payment,
        found: Option<String>,
    ) -> Result<Report, HandlerError> {
        let charge_id = payment
            .charge_id
            .clone()
            .or(found)
            .ok_or("the payment has no charge")?;
        let request = RefundRequest {
            key: refund_key(&charge_id, payment.refund_age(), self.processing_time),
            payment_id: payment.id,
            order_id: payment.order_id,
            charge_id,
            amount: payment.amount.amount,
            currency: payment.amount.currency.clone(),
        };
        let status = match self.gateway.refund(&request).await {
            Ok(status) => status,
            // Perhaps the charge is refunded already. The next look-up will tell.
            Err(GatewayError::Rejected(reason)) => ChargeStatus::RefundFailed(reason),
            Err(error) => return Err(error.retry()),
        };
        Ok(Report {
            payment_id: payment.id,
            charge: Some(Charge {
                id: request.charge_id,
                status,
            }),
        })
    }

    /// Makes the payment follow the report, and appends its event. Without a report there was no
    /// payment to ask about.
    pub async fn store(
        &self,
        tx: &mut Transaction,
        context: &EventContext,
        report: Option<&Report>,
    ) -> Result<(), HandlerError> {
        let Some(report) = report else { return Ok(()) };
        let mut payment = store::lock(tx, report.payment_id).await?;
        let had_failed = payment.refund_error.is_some();
        if payment.status == Status::Pending {
            restore::repeat_outcome(tx, context, &mut payment).await?;
        }
        if let Some(charge) = &report.charge
            && payment.follow(charge)
        {
            publish::append(tx, context, &payment)?;
        }
        if let Some(error) = payment.refund_error.as_deref().filter(|_| !had_failed) {
            tracing::error!(
                event_id = %payment.id, order_id = %payment.order_id, correlation_id = context.correlation_id, error,
                "the gateway refuses a refund; retrying with backoff"
            );
        }
        store::update(tx, &payment).await?;
        self.schedule_check(
            tx,
            context,
            &payment,
            report.charge.as_ref().map(|charge| &charge.status),
        )
        .await
    }

    /// Schedules the next look-up, unless the payment is final.
    pub async fn schedule_check(
        &self,
        tx: &mut Transaction,
        context: &EventContext,
        payment: &Payment,
        seen: Option<&ChargeStatus>,
    ) -> Result<(), HandlerError> {
        if let Some(delay) = payment.next_check(seen, self.deadline) {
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
/// A gateway replays its response to a key, a rejection or a 500 too, so one key could block a
/// refund for a day. The key therefore changes after each `period`. That is safe, because each
/// repeat follows a look-up, and because no provider returns more than it took.
pub fn refund_key(charge_id: &str, age: Duration, period: Duration) -> Uuid {
    let first = Uuid::new_v5(&Uuid::NAMESPACE_OID, charge_id.as_bytes());
    match age.as_millis() / period.as_millis().max(1) {
        0 => first,
        periods => Uuid::new_v5(&first, &periods.to_be_bytes()),
    }
}
