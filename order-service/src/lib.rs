//! order-service takes orders, publishes their events, and consumes the events of payment-service.
//!
//! To follow an order through the service, read the modules in this order:
//!
//! 1. `http` receives the request, and `new_order` validates the body.
//! 2. `commands` commits the order together with its event. The rules are in `order`, the SQL is in
//!    `store`, and the event types are in `events`.
//! 3. `handler` changes the order when payment-service reports what became of the payment.
//!
//! You can leave `idempotency`, `repair` and the operator's `cancel` for later.

mod cancel;
mod commands;
mod config;
mod events;
mod handler;
mod http;
mod idempotency;
mod new_order;
mod order;
mod repair;
mod store;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use outbox_core::{GroupCommit, Handlers, Outbox, Subscription};
use service_kit::config::Switch;
use service_kit::{Database, Service, StartError};

use crate::config::{Command, Config};
use crate::handler::{PaymentCaptured, PaymentDeclined, PaymentEventHandler, PaymentRefunded};
use crate::repair::OrderRepairer;

/// The name of the service, and also of its durable consumer, under which the broker and the
/// database remember which events the service has handled. Under a new name, every event would take
/// effect a second time, so the service refuses to start. If you rename the service, keep the old name
/// in each `Subscription`.
pub const SERVICE: &str = "order-service";

/// Runs the program, which either serves or carries out a command such as `migrate`.
pub fn run() -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../migrations/order-service"))
        .with_stream(events::stream())
        .run(start)
}

/// Adds the parts of the service that may depend on the settings, and then serves until shutdown.
/// The commands `migrate` and `health` do not call this function.
async fn start(service: Service, config: Config) -> Result<ExitCode, StartError> {
    if let Some(Command::Cancel(options)) = &config.command {
        let database = Database::new(&config.service, SERVICE)?;
        return Ok(database.run(|db| cancel::run(db, options)).await);
    }

    let key_retention = config.idempotency_retention;
    service
        .with_routes(move |state| {
            http::routes(state, new_orders(state.outbox.clone(), config.group_commit))
        })
        .with_consumer(Subscription::new(handler::stream(), SERVICE), |_| {
            handlers()
        })
        .with_repairer(OrderRepairer { key_retention })
        .with_timeouts(|_| repair::timeout_handlers())
        .with_retention(idempotency::old_keys(key_retention))
        .with_readiness_probe(|state| commands::probe(state.outbox))
        .serve(config.service)
        .await
}

/// Lets the requests that arrive at the same time share one call of `place_orders`, because a commit
/// costs far more than the rows of one order.
fn new_orders(outbox: Outbox, group_commit: Switch) -> http::NewOrders {
    let new_orders = GroupCommit::new(outbox, |outbox, requests| {
        Box::pin(commands::place_orders(outbox, requests))
    });
    match group_commit {
        Switch::On => new_orders,
        Switch::Off => new_orders.with_groups_of_one(),
    }
}

/// Registers a handler for each type of payment event.
fn handlers() -> Handlers {
    Handlers::new()
        .on::<PaymentCaptured>(PaymentEventHandler)
        .on::<PaymentDeclined>(PaymentEventHandler)
        .on::<PaymentRefunded>(PaymentEventHandler)
        // The stream has no other type today. One that payment-service adds later is not skipped, but
        // waits for a handler, or for its name in this list.
        .ignoring(&[])
        // Only for speed. Sharing is safe here, because these handlers only change rows, and leave
        // nothing in the transaction that the next event could inherit. Remove this line before a
        // handler uses `SET LOCAL` or `set_config`, as for a tenant, or anything else that the
        // method's documentation lists.
        .with_shared_transactions()
}
