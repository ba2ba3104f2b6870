//! Stores the payments of several orders with one statement, which is an optimisation. You can read
//! the rest of the service without this file.
//!
//! To remove the optimisation, register `ChargeHandler` in `lib.rs` without [`Batched`].

use outbox_core::{ExternalHandler, HandlerError, Received, Transaction};

use crate::charge::ChargeHandler;
use crate::charge_intent::{self, Intent};
use crate::orders::OrderCreated;
use crate::payment::Report;

/// Has the same effect as the handler inside, with fewer statements when events share a transaction.
pub struct Batched(pub ChargeHandler);

impl ExternalHandler<OrderCreated> for Batched {
    type Output = Option<(Intent, Report)>;

    async fn call(&self, event: &Received<OrderCreated>) -> Result<Self::Output, HandlerError> {
        self.0.call(event).await
    }

    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderCreated>,
        output: &Self::Output,
    ) -> Result<(), HandlerError> {
        self.0.handle(tx, event, output).await
    }

    /// If one payment makes this transaction fail, the library commits each event on its own, so
    /// the other orders are still paid.
    async fn handle_batch(
        &self,
        tx: &mut Transaction,
        events: &[(&Received<OrderCreated>, &Self::Output)],
    ) -> Result<(), HandlerError> {
        let mut payments = Vec::new();
        for (event, output) in events {
            if let Some((intent, report)) = output {
                payments.push(self.0.make_payment(tx, event, intent, report).await?);
            }
        }
        charge_intent::replace_with(tx, &payments).await
    }
}
