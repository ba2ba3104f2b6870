//! payment-service: charges for the orders in its inbox, and publishes its payments through its outbox.

mod audit;
mod config;
mod events;
mod gateway;
mod http;
pub mod metrics;
mod orders;
mod payment;
mod refunds;
mod unsettled;

use std::process::ExitCode;

use outbox_core::Subscription;
use service_kit::{Service, StartError};

use crate::config::{Command, Config};
use crate::gateway::Gateway;
use crate::orders::Orders;
use crate::refunds::Refunds;

/// The service's name, also at the broker and in its inbox. Never change it: under a new name, every event that the stream
/// still holds takes effect again.
pub const SERVICE: &str = "payment-service";

/// Runs the service, or the command that its settings name. Fails if it cannot work with its settings.
pub async fn run(config: Config) -> Result<ExitCode, StartError> {
    config.service.consumer.config().check_budget("GATEWAY_TIMEOUT", config.gateway_timeout)?;
    let gateway = Gateway::new(config.payment_gateway_url.as_deref(), config.gateway_timeout)?;
    if let Some(Command::Audit(options)) = &config.command {
        return audit::run(&config.service.database.database_url, &gateway, options).await;
    }
    let refunding = gateway.clone();
    Service::new(SERVICE, config.service)
        .with_migrations(sqlx::migrate!("../migrations/payment-service"))
        .with_stream(events::stream())
        .with_consumer(Subscription::new(orders::stream(), SERVICE), |kit| {
            gateway.warn_if_sandbox();
            Orders::new(kit.work.clone(), gateway)
        })
        .with_task("refunds", move |kit, shutdown| {
            Refunds::new(kit.work.clone(), refunding).run(config.refund_interval, shutdown)
        })
        .with_metrics(metrics::ALL)
        .with_routes(http::routes)
        .with_readiness_probe(|kit| payment::try_to_find(kit.reads))
        .run()
        .await
}
