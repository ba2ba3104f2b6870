//! order-service: takes orders, publishes their events, and consumes payment events.

mod commands;
mod config;
mod events;
mod group_commit;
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

use outbox_core::Subscription;
use service_kit::config::Switch;
use service_kit::{Service, StartError};

use crate::config::Config;
use crate::group_commit::BatchedPayments;
use crate::repair::OrderRepairer;

/// Also the durable consumer's name. Never change it: every retained event would be applied again.
pub const SERVICE: &str = "order-service";

/// Runs the program: the service, or a command such as `migrate`.
pub fn run() -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../migrations/order-service"))
        .with_stream(events::stream())
        .run(start)
}

/// Adds the parts that may depend on the settings, and serves. `migrate` and `health` do not come here.
async fn start(service: Service, config: Config) -> Result<ExitCode, StartError> {
    let has_group_commit = config.group_commit == Switch::On;
    let handlers = if has_group_commit {
        handler::handlers_with(BatchedPayments)
    } else {
        handler::handlers()
    };
    service
        .with_consumer(Subscription::new(handler::stream(), SERVICE), |_| handlers)
        .with_repairer(OrderRepairer)
        .with_retention(idempotency::old_keys(config.idempotency_retention))
        .with_routes(move |state| http::routes(state, has_group_commit))
        .with_readiness_probe(|state| commands::probe(state.outbox))
        .serve(config.service)
        .await
}
