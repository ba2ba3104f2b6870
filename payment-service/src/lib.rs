//! payment-service: charges for the orders in its inbox, and publishes its payments through its
//! outbox.
//!
//! Read `charge` first, then `refund` and `settlement`. [`gateway`] has the providers.

mod abandoned;
mod audit;
mod charge;
mod charge_intent;
mod config;
mod events;
pub mod gateway;
mod http;
pub mod metrics;
mod monitor;
mod orders;
mod payment;
mod publish;
mod refund;
mod settlement;
mod store;
#[cfg(test)]
mod tests;
mod webhook;

use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{CallLimits, Handlers};
use service_kit::config::secret;
use service_kit::{AppState, Service, StartError};

use crate::abandoned::AbandonedChargeHandler;
use crate::charge::ChargeHandler;
use crate::config::{Command, Config};
use crate::monitor::Monitor;
use crate::orders::{OrderCancelled, OrderCreated};
use crate::refund::RefundHandler;
use crate::settlement::{CheckPayment, Settlement};

/// Also the durable consumer's name. Never change it: every retained event would be applied again.
pub const SERVICE: &str = "payment-service";

/// Runs the program: the service, or a command such as `migrate`.
pub fn run() -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../migrations/payment-service"))
        .with_stream(events::stream())
        .run(start)
}

/// Adds the parts that may depend on the settings, and serves. `migrate` and `health` do not come here.
async fn start(service: Service, config: Config) -> Result<ExitCode, StartError> {
    let gateway_config = config.gateway()?;
    let gateway = gateway::connect(&gateway_config)?;
    if let Some(Command::Audit(options)) = &config.command {
        return audit::run(&config.service.database.database_url, &*gateway, options).await;
    }

    let is_sandbox = secret("PAYMENT_GATEWAY_URL", &gateway_config.url)? == gateway::SANDBOX;
    let limits = call_limits(&config, is_sandbox);
    let prefetch = config.service.consumer.config().prefetch;
    let settlement = {
        let gateway = Arc::clone(&gateway);
        move |state: &AppState| Settlement {
            db: state.db.clone(),
            gateway,
            processing_time: config.gateway_processing_time,
            deadline: config.payment_deadline,
        }
    };
    service
        .with_timeouts({
            let settlement = settlement.clone();
            let limits = limits.clone();
            move |state| timeout_handlers(settlement(state), &limits)
        })
        .with_task("monitor", {
            let gateway = Arc::clone(&gateway);
            move |state, shutdown| {
                Monitor::new(state.clone(), gateway, config.payment_deadline).run(shutdown)
            }
        })
        .with_consumer(orders::subscription(), move |state| {
            let concurrency = config.gateway_concurrency.get();
            if !is_sandbox && concurrency > prefetch {
                tracing::warn!(
                    concurrency,
                    prefetch,
                    "CONSUMER_PREFETCH limits GATEWAY_CONCURRENCY; raise it"
                );
            }
            handlers(settlement(state), &limits)
        })
        .with_metrics(metrics::ALL)
        .with_routes(move |state| http::routes(state).merge(webhook::routes(state, gateway)))
        .with_readiness_probe(|state| async move {
            Ok(store::find(&state.db, uuid::Uuid::nil()).await.map(drop)?)
        })
        .serve(config.service)
        .await
}

fn handlers(settlement: Settlement, limits: &CallLimits) -> Handlers {
    Handlers::new()
        .on_external::<OrderCreated>(ChargeHandler::new(settlement.clone()), limits)
        .on_external::<OrderCancelled>(RefundHandler(settlement), limits)
}

/// A customer waits for each new order, so the look-ups of older payments let the new orders go first.
fn timeout_handlers(settlement: Settlement, limits: &CallLimits) -> Handlers {
    let limits = limits.in_background();
    Handlers::new()
        .on_external::<CheckPayment>(settlement.clone(), &limits)
        .on_external(AbandonedChargeHandler(settlement), &limits)
}

/// The handlers and the timeouts share these limits.
fn call_limits(config: &Config, is_sandbox: bool) -> CallLimits {
    // An attempt writes its intent, and then makes several requests: a look-up, a charge, perhaps a
    // confirmation.
    let timeout = 4 * config.gateway_timeout + Duration::from_secs(30);
    let limits = CallLimits::new(
        timeout,
        if is_sandbox {
            usize::MAX
        } else {
            config.gateway_concurrency.get()
        },
    );
    match config.gateway_rate {
        Some(rate) => limits.with_rate(rate),
        None => limits,
    }
}
