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

/// Runs the service or a subcommand. Fails on invalid settings.
pub async fn run(config: Config) -> Result<ExitCode, StartError> {
    let has_group_commit = config.group_commit == Switch::On;
    let handlers = if has_group_commit {
        handler::handlers_with(BatchedPayments)
    } else {
        handler::handlers()
    };
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"), config.service)
        .with_migrations(sqlx::migrate!("../migrations/order-service"))
        .with_stream(events::stream())
        .with_consumer(Subscription::new(handler::stream(), SERVICE), |_| handlers)
        .with_repairer(OrderRepairer)
        .with_retention(idempotency::old_keys(config.idempotency_retention))
        .with_routes(move |state| http::routes(state, has_group_commit))
        .with_readiness_probe(|state| commands::probe(state.outbox))
        .run()
        .await
}
