//! Applies the events of payment-service to orders. The structs have only the fields that this
//! service reads.

use outbox_core::{
    DomainEvent, Handler, HandlerError, Handlers, Received, StreamSpec, Transaction,
};
use serde::{Deserialize, Serialize};
use uuid::Uuid;

use crate::order::Order;
use crate::store;

/// The stream of payment-service.
pub fn stream() -> StreamSpec {
    StreamSpec::new("payments", "/payment-service")
}

pub fn handlers() -> Handlers {
    handlers_with(PaymentEventHandler)
}

/// The same with another handler for captured payments: see `group_commit`.
pub fn handlers_with(captured: impl Handler<PaymentCaptured>) -> Handlers {
    Handlers::new()
        .on::<PaymentCaptured>(captured)
        .on::<PaymentDeclined>(PaymentEventHandler)
        .on::<PaymentRefunded>(PaymentEventHandler)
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

pub struct PaymentEventHandler;

impl Handler<PaymentCaptured> for PaymentEventHandler {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<PaymentCaptured>,
    ) -> Result<(), HandlerError> {
        let mut order = lock(tx, event.data.order_id).await?;
        if let Some(paid) = order.pay(event.data.payment_id) {
            tx.append(order.id, order.version, &paid)?;
            store::update(tx, &order).await?;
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
            tx.append(order.id, order.version, &declined)?;
            store::update(tx, &order).await?;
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
            tx.append(order.id, order.version, &refunded)?;
            store::update(tx, &order).await?;
        }
        Ok(())
    }
}

async fn lock(tx: &mut Transaction, id: Uuid) -> Result<Order, HandlerError> {
    store::lock(tx, id).await?.ok_or_else(|| not_found(id))
}

pub fn not_found(id: Uuid) -> HandlerError {
    HandlerError::Reject(format!("there is no order {id}"))
}
