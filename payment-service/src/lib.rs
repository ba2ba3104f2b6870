//! payment-service: charges for the orders in its inbox, and publishes its payments through its outbox.

mod audit;
mod charge_intent;
mod compensation;
mod config;
mod events;
mod gateway;
mod handler;
mod http;
pub mod metrics;
mod payment;
mod store;

use std::process::ExitCode;
use std::time::Duration;

use outbox_core::{CallLimits, Subscription};
use service_kit::{Service, StartError};

use crate::compensation::Compensator;
use crate::config::{Command, Config};
use crate::gateway::Gateway;

/// Also the durable consumer's name. Never change it: every retained event would be applied again.
pub const SERVICE: &str = "payment-service";

/// Runs the service or a subcommand. Fails on invalid settings.
pub async fn run(config: Config) -> Result<ExitCode, StartError> {
    let gateway = Gateway::new(config.payment_gateway_url.as_deref(), config.gateway_timeout)?;
    if let Some(Command::Audit(options)) = &config.command {
        return audit::run(&config.service.database.database_url, &gateway, options).await;
    }
    let concurrency = config.payment_gateway_url.as_ref().map_or(usize::MAX, |_| config.gateway_concurrency.get());
    // A call writes its intent and makes up to two requests.
    let mut limits = CallLimits::new(2 * config.gateway_timeout + Duration::from_secs(10), concurrency);
    if let Some(rate) = config.gateway_rate {
        limits = limits.with_rate(rate);
    }
    let prefetch = config.service.consumer.config().prefetch;
    let exceeds_prefetch = config.payment_gateway_url.is_some() && concurrency > prefetch;
    let refund_gateway = gateway.clone();
    Service::new(SERVICE, config.service)
        .with_migrations(sqlx::migrate!("../migrations/payment-service"))
        .with_stream(events::stream())
        .with_consumer(Subscription::new(handler::stream(), SERVICE), move |state| {
            gateway.warn_if_sandbox();
            if exceeds_prefetch {
                tracing::warn!(concurrency, prefetch, "CONSUMER_PREFETCH limits GATEWAY_CONCURRENCY; raise it");
            }
            handler::handlers(state.background.clone(), gateway, &limits)
        })
        .with_task("refunds", move |state, shutdown| {
            Compensator::new(state.background.clone(), refund_gateway).run(config.refund_interval, shutdown)
        })
        .with_metrics(metrics::ALL)
        .with_routes(http::routes)
        .with_readiness_probe(|state| async move { Ok(store::find(&state.reads, uuid::Uuid::nil()).await.map(drop)?) })
        .run()
        .await
}
