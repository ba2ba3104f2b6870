//! order-service: takes orders, publishes their events through its outbox, and learns through its inbox
//! whether they are paid.

mod commands;
mod config;
mod events;
mod group_commit;
mod handler;
mod http;
mod idempotency;
mod new_order;
mod order;
mod store;
#[cfg(test)]
mod tests;

use std::process::ExitCode;

use outbox_core::Subscription;
use service_kit::config::Switch;
use service_kit::{Service, StartError};

use crate::config::Config;

/// The service's name, also at the broker and in its inbox. Never change it: under a new name, every event that the stream
/// still holds takes effect again.
pub const SERVICE: &str = "order-service";

/// Runs the service, or the command that its settings name. Fails if it cannot work with its settings.
pub async fn run(config: Config) -> Result<ExitCode, StartError> {
    Service::new(SERVICE, config.service)
        .with_migrations(sqlx::migrate!("../migrations/order-service"))
        .with_stream(events::stream())
        .with_consumer(Subscription::new(handler::stream(), SERVICE), |_| handler::handlers())
        .with_retention(idempotency::old_keys(config.idempotency_retention))
        .with_routes(move |kit| http::routes(kit, config.group_commit == Switch::On))
        .with_readiness_probe(|kit| commands::probe(kit.outbox))
        .run()
        .await
}
