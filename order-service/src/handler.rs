//! The handlers that apply the events of payment-service to orders. A payment's events end here.
//!
//! No handler checks for duplicates, because the library's consumer calls a handler only for the
//! next event of each payment, and records the event in the handler's transaction `tx`. A handler
//! that changes the order also appends an event to `tx`, in `store::save`. So the record of
//! `PaymentCaptured`, the new status and `OrderPaid` all commit together.
//!
//! The event structs in this file are this service's own *views* of the events. A view declares
//! only the fields that order-service reads, so payment-service can add a field without breaking
//! order-service.

use outbox_core::{DomainEvent, Handler, HandlerError, Received, StreamSpec, Transaction};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::order::Order;
use crate::store;

/// The stream to which payment-service publishes, and from which these handlers get their events.
pub fn stream() -> StreamSpec {
    StreamSpec {
        name: "PAYMENTS".into(),
        subject_prefix: "payments".into(),
        source: "/payment-service".into(),
    }
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PaymentCaptured {
    pub payment_id: Uuid,
    pub order_id: Uuid,
}

impl DomainEvent for PaymentCaptured {
    const AGGREGATE: &'static str = "payment";
    const TYPE: &'static str = "PaymentCaptured";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PaymentDeclined {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub reason: String,
}

impl DomainEvent for PaymentDeclined {
    const AGGREGATE: &'static str = "payment";
    const TYPE: &'static str = "PaymentDeclined";
}

#[derive(Debug, Serialize, Deserialize)]
pub struct PaymentRefunded {
    pub payment_id: Uuid,
    pub order_id: Uuid,
}

impl DomainEvent for PaymentRefunded {
    const AGGREGATE: &'static str = "payment";
    const TYPE: &'static str = "PaymentRefunded";
}

/// Handles each payment event in the same way: locks the order, tries the transition, and saves the
/// order together with its new event.
///
/// If the order's status does not allow the transition, the handler changes nothing and still
/// succeeds. For example, `PaymentCaptured` may arrive after the client has cancelled the order.
/// That is no error, because payment-service refunds the payment when `OrderCancelled` arrives.
pub struct PaymentEventHandler;

impl Handler<PaymentCaptured> for PaymentEventHandler {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentCaptured>,
    ) -> Result<(), HandlerError> {
        let mut order = lock(tx, event.data.order_id).await?;
        if let Some(paid) = order.pay(event.data.payment_id) {
            store::save(tx, &mut order, &paid).await?;
        }
        Ok(())
    }
}

impl Handler<PaymentDeclined> for PaymentEventHandler {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentDeclined>,
    ) -> Result<(), HandlerError> {
        let mut order = lock(tx, event.data.order_id).await?;
        if let Some(declined) = order.decline(event.data.payment_id, event.data.reason.clone()) {
            store::save(tx, &mut order, &declined).await?;
        }
        Ok(())
    }
}

impl Handler<PaymentRefunded> for PaymentEventHandler {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentRefunded>,
    ) -> Result<(), HandlerError> {
        let mut order = lock(tx, event.data.order_id).await?;
        if let Some(refunded) = order.refund(event.data.payment_id) {
            store::save(tx, &mut order, &refunded).await?;
        }
        Ok(())
    }
}

/// Reads and locks the order that an event is about.
///
/// # Errors
/// `Reject` if there is no such order, which makes the event a *dead letter* that is kept for an
/// operator. A payment follows from `OrderCreated`, which commits together with the order, so waiting
/// would not make the order appear.
pub async fn lock(tx: &mut Transaction, id: Uuid) -> Result<Order, HandlerError> {
    let order = store::lock(tx, id).await?;
    order.ok_or_else(|| HandlerError::Reject(format!("there is no order {id}")))
}
