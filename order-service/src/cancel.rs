//! The command `order-service cancel`, with which an operator cancels any customer's order.
//!
//! The HTTP API lets only the customer cancel an order. And the database refuses an `UPDATE` by
//! hand, because without an event payment-service would never refund the money. This command calls
//! the same function as the route, and needs only the database: the relay that is already running
//! publishes the event.

use std::io::{Write, stderr, stdout};
use std::process::ExitCode;

use outbox_core::telemetry::error_chain;
use outbox_core::{EventContext, Outbox, with_db_timeout};
use service_kit::config::ServiceConfig;
use service_kit::http::Caller;
use service_kit::{Database, StartError};
use uuid::Uuid;

use crate::commands::{OrderError, cancel_order};
use crate::order::{CancelError, Status};
use crate::{SERVICE, store};

#[derive(Debug, clap::Args)]
pub struct Options {
    /// The id of the order.
    order_id: Uuid,
    /// Cancel the order. Without this flag, the command only says what it would do.
    #[arg(long)]
    yes: bool,
}

/// Prints the outcome in one line, and returns the exit code.
pub async fn run(config: &ServiceConfig, options: &Options) -> Result<ExitCode, StartError> {
    let database = Database::new(config, SERVICE)?;

    // The exit code tells the outcome even if the line cannot be written, as to a closed pipe.
    let id = options.order_id;
    match with_db_timeout(cancel(database, options)).await {
        Ok(outcome) => {
            let _ = writeln!(stdout(), "order {id} {outcome}");
            Ok(ExitCode::SUCCESS)
        }
        Err(error) => {
            let _ = writeln!(stderr(), "{SERVICE}: order {id}: {}", error_chain(&error));
            Ok(ExitCode::FAILURE)
        }
    }
}

/// Returns the rest of a sentence that begins with "order 42".
async fn cancel(database: Database, options: &Options) -> Result<String, OrderError> {
    let outbox = Outbox::new(database.connect().await?);
    // The correlation id shows in the order's events that the customer has not asked for this.
    let context = EventContext::new(format!("operator-cancel-{}", options.order_id));

    // Even a dry run reads through `begin`, which waits for the repair after a restore. Until that
    // repair, the order may be missing, or may be pending although the customer has paid.
    let mut tx = outbox.begin(&context).await?;
    let order = store::find(&mut *tx, options.order_id)
        .await?
        .ok_or(OrderError::NotFound)?;
    tx.commit().await?;
    let status = match order.status {
        Status::Pending => "pending",
        Status::Paid => "paid",
        Status::Declined => return Err(CancelError::Declined.into()),
        Status::Cancelled => return Ok("is already cancelled. Nothing was changed.".to_owned()),
        Status::Refunded => return Ok("is already refunded. Nothing was changed.".to_owned()),
    };
    if !options.yes {
        return Ok(format!(
            "is {status}. Nothing was changed. Add --yes to cancel the order and refund its payment, if it has one."
        ));
    }

    // A caller without an id may access every order, as anybody with the database's URL can.
    let operator = Caller::new(None);
    cancel_order(&outbox, order.id, operator, &context).await?;
    Ok("is now cancelled. payment-service will refund its payment, if it has one.".to_owned())
}
