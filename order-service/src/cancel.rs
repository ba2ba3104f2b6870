//! The command `order-service cancel`, with which an operator cancels any customer's order.
//!
//! The HTTP API lets only the customer cancel an order. And the database refuses an `UPDATE` by
//! hand, because without an event payment-service would never refund the money. This command calls
//! the same function as the route, and needs only the database: the relay that is already running
//! publishes the event.

use outbox_core::{EventContext, Outbox};
use service_kit::http::Caller;
use sqlx::PgPool;
use uuid::Uuid;

use crate::commands::{OrderError, cancel_order};
use crate::order::{CancelError, Status};
use crate::store;

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The id of the order.
    order_id: Uuid,
    /// Cancel the order. Without this flag, the command only says what it would do.
    #[arg(long)]
    yes: bool,
}

/// Returns the outcome in one line.
pub async fn run(db: PgPool, &Options { order_id, yes }: &Options) -> Result<String, OrderError> {
    let outbox = Outbox::new(db);
    // The correlation id shows in the order's events that the customer has not asked for this.
    let context = EventContext::new(format!("operator-cancel-{order_id}"));

    // Even a dry run reads through `begin`, which waits for the repair after a restore. Until that
    // repair, the order may be missing, or may be pending although the customer has paid.
    let mut tx = outbox.begin(&context).await?;
    let order = store::find(&mut *tx, order_id).await?;
    tx.commit().await?;
    let (status, can_cancel) = match order.ok_or(OrderError::NotFound)?.status {
        Status::Pending => ("pending", true),
        Status::Paid => ("paid", true),
        Status::Declined => return Err(CancelError::Declined.into()),
        Status::Cancelled => ("already cancelled", false),
        Status::Refunded => ("already refunded", false),
    };
    let unchanged = format!("order {order_id} is {status}. Nothing was changed.");
    if !can_cancel {
        return Ok(unchanged);
    }
    if !yes {
        return Ok(
            unchanged + " Add --yes to cancel the order and refund its payment, if it has one."
        );
    }
    // A caller without an id may access every order, as anybody with the database's URL can.
    cancel_order(&outbox, order_id, Caller::new(None), &context).await?;
    Ok(format!(
        "order {order_id} is now cancelled. payment-service will refund its payment, if it has one."
    ))
}
