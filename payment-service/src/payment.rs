//! The payment: how it begins, how it is refunded, and which event it records for each change.
//!
//! Only this module can save a payment, and it saves the row and the recorded events together.

mod rows;

use std::error::Error;

use outbox_core::{AggregateSequence, AppendError, EventContext, PendingEvents, append_pending};
use serde::Serialize;
use sqlx::{PgPool, PgTransaction};
use time::OffsetDateTime;
use utoipa::ToSchema;
use uuid::Uuid;

pub use self::rows::Status;
pub(crate) use self::rows::{find, find_by_order, lock_by_orders, replace_refund_key};
use crate::events::{Money, PaymentCaptured, PaymentDeclined, PaymentRefunded};
use crate::gateway::{ChargeOutcome, Refund};
use crate::unsettled;

/// A payment as the service stores and shows it.
#[derive(Debug, Serialize, ToSchema)]
pub struct Payment {
    id: Uuid,
    order_id: Uuid,
    status: Status,
    amount: Money,
    /// The gateway's id of the charge, which only the gateway and this service know.
    #[serde(skip)]
    charge_id: Option<String>,
    #[serde(skip)]
    refund_key: Option<Uuid>,
    reason: Option<String>,
    version: i64,
    #[serde(with = "time::serde::rfc3339")]
    created_at: OffsetDateTime,
    #[serde(with = "time::serde::rfc3339")]
    updated_at: OffsetDateTime,
    #[serde(skip)]
    events: PendingEvents,
}

/// A payment that the gateway has answered and the service has not stored yet.
#[derive(Debug)]
pub struct NewPayment {
    id: Uuid,
    /// The idempotency key of the charge.
    charge_key: Uuid,
    order_id: Uuid,
    status: Status,
    amount: Money,
    charge_id: Option<String>,
    reason: Option<String>,
    events: PendingEvents,
}

/// Why payments were not stored.
#[derive(Debug, thiserror::Error)]
pub enum StoreError {
    /// The sender of the event made a mistake, and no retry repairs it.
    #[error("the order has a payment already")]
    SecondPayment,
    /// The gateway's answer comes too late. Another attempt asks again.
    #[error("the charge is refused already, and its money goes back")]
    Refused,
    #[error("cannot store the payments")]
    Database(#[from] sqlx::Error),
    #[error("cannot append the events of the payments")]
    Append(#[from] AppendError),
}

impl NewPayment {
    /// The payment of an order, as the gateway answered. Its id is the event_id of the `OrderCreated` that asked
    /// for it.
    pub fn new(
        id: Uuid,
        order_id: Uuid,
        amount: Money,
        (charge_key, charged): (Uuid, ChargeOutcome),
        context: &EventContext,
    ) -> Self {
        let aggregate = AggregateSequence { id, sequence: 1 };
        let mut events = PendingEvents::default();
        let (payment_id, total) = (id, amount.clone());
        let (status, charge_id, reason) = match charged {
            ChargeOutcome::Captured { charge_id } => {
                events.record(aggregate, &PaymentCaptured { payment_id, order_id, amount: total }, context);
                (Status::Captured, Some(charge_id), None)
            }
            ChargeOutcome::Declined { reason } => {
                let declined = PaymentDeclined { payment_id, order_id, amount: total, reason: reason.clone() };
                events.record(aggregate, &declined, context);
                (Status::Declined, None, Some(reason))
            }
        };
        Self { id, charge_key, order_id, status, amount, charge_id, reason, events }
    }
}

impl Payment {
    /// The order that it pays for.
    pub fn order_id(&self) -> Uuid {
        self.order_id
    }

    /// The idempotency key and the refund to request from the gateway; `None` if the gateway holds no money for the
    /// payment.
    pub fn refund_request(&self) -> Option<(Uuid, Refund)> {
        let charge_id = self.charge_id.clone().filter(|_| self.status == Status::Captured)?;
        let Money { amount, currency } = self.amount.clone();
        let key = self.refund_key.unwrap_or_else(|| cancellation_key(&charge_id));
        Some((key, Refund { payment_id: self.id, order_id: self.order_id, charge_id, amount, currency }))
    }

    /// The gateway refunded the payment. Nothing changes unless it was captured.
    pub fn refund(&mut self, context: &EventContext) {
        if self.status == Status::Captured {
            self.status = Status::Refunded;
            self.version += 1;
            let (payment_id, order_id, amount) = (self.id, self.order_id, self.amount.clone());
            let aggregate = AggregateSequence { id: self.id, sequence: self.version };
            self.events.record(aggregate, &PaymentRefunded { payment_id, order_id, amount }, context);
        }
    }
}

/// The idempotency key under which the money of a charge goes back when its order is cancelled. It follows from the charge, so
/// that the service can ask the gateway later whether it was so.
pub(crate) fn cancellation_key(charge_id: &str) -> Uuid {
    Uuid::new_v5(&Uuid::NAMESPACE_OID, charge_id.as_bytes())
}

/// Stores new payments and the events that they recorded, and settles their charges, each with one statement.
///
/// # Errors
/// [`StoreError`]; roll the transaction back.
pub async fn store_new(tx: &mut PgTransaction<'_>, payments: &mut [NewPayment]) -> Result<(), StoreError> {
    if payments.is_empty() {
        return Ok(());
    }
    let ids: Vec<Uuid> = payments.iter().map(|payment| payment.id).collect();
    let charge_keys: Vec<Uuid> = payments.iter().map(|payment| payment.charge_key).collect();
    if !unsettled::settle(tx, &ids, &charge_keys).await? {
        return Err(StoreError::Refused);
    }
    rows::insert(tx, payments).await.map_err(second_payment)?;
    Ok(append_pending(tx, payments.iter_mut().map(|payment| &mut payment.events)).await?)
}

fn second_payment(error: sqlx::Error) -> StoreError {
    match error.as_database_error().and_then(|refusal| refusal.constraint()) {
        Some("payments_one_per_order") => StoreError::SecondPayment,
        _ => error.into(),
    }
}

/// Stores locked payments that have changed, and the events that they recorded, each with one statement.
///
/// # Errors
/// [`StoreError`]; roll the transaction back.
pub async fn store(tx: &mut PgTransaction<'_>, payments: &mut [Payment]) -> Result<(), StoreError> {
    let changed: Vec<&mut Payment> =
        payments.iter_mut().filter(|payment| !payment.events.events().is_empty()).collect();
    if changed.is_empty() {
        return Ok(());
    }
    rows::update(tx, &changed).await?;
    Ok(append_pending(tx, changed.into_iter().map(|payment| &mut payment.events)).await?)
}

/// Reads a payment as a request does, to learn whether the database can.
pub(crate) async fn try_to_find(db: PgPool) -> Result<(), Box<dyn Error + Send + Sync>> {
    find(&db, Uuid::nil()).await?;
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn payment(status: Status) -> Payment {
        let now = OffsetDateTime::UNIX_EPOCH;
        Payment {
            id: Uuid::now_v7(),
            order_id: Uuid::now_v7(),
            status,
            amount: Money { amount: 1, currency: "EUR".into() },
            charge_id: Some("charge".into()),
            refund_key: None,
            reason: None,
            version: 1,
            created_at: now,
            updated_at: now,
            events: PendingEvents::default(),
        }
    }

    #[test]
    fn only_a_captured_payment_is_refunded_and_only_once() {
        let context = EventContext::new("test");
        let mut captured = payment(Status::Captured);
        assert!(captured.refund_request().is_some());
        captured.refund(&context);
        captured.refund(&context);
        assert_eq!((captured.status, captured.version), (Status::Refunded, 2));
        assert_eq!(captured.events.events().len(), 1);
        assert_eq!(captured.refund_request(), None);

        let mut declined = payment(Status::Declined);
        assert_eq!(declined.refund_request(), None);
        declined.refund(&context);
        assert_eq!((declined.version, declined.events.events().len()), (1, 0));
    }
}
