//! payment-service takes the money for an order, and returns the money if the order is cancelled.
//!
//! To follow a charge through the service, read the modules in this order:
//!
//! 1. `orders` has the event `OrderCreated`, as the service receives it from order-service.
//! 2. `charge` calls the payment *gateway*, which is the API of a provider such as Stripe. That call
//!    cannot be rolled back, so `charge_intent` commits a record of it first.
//! 3. `payment` decides what the answer means, and `store` saves the payment in the transaction to
//!    which `outbox` appends one of the `events`, such as `PaymentCaptured`.
//!
//! Two words have a fixed meaning in this crate. A *charge* is the gateway's record of taking the
//! money for an order. A *payment* is the service's own record of that charge, a row in `payments`.

// The path of a charge.
mod charge;
mod charge_intent;
mod events;
mod orders;
mod outbox;
mod payment;
mod store;

// Refunds, and payments that are not final at once.
mod refund;
mod settlement;
mod webhook;

// What surrounds them. The providers themselves are in the crate `payment-gateway`.
mod config;
mod gateway;
mod http;
mod metrics;
mod operator;
mod probe;
#[cfg(test)]
mod tests;

use std::io::{Write, stderr};
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use outbox_core::{CallLimits, Handlers};
use service_kit::{AppState, Database, Service, StartError};

use crate::charge::ChargeHandler;
use crate::config::{Command, Config};
use crate::gateway::guard::{Account, Guard};
use crate::gateway::{Connect, monitor};
use crate::operator::{audit, confirm_move, write_off};
use crate::orders::{OrderCancelled, OrderCreated};
use crate::refund::RefundHandler;
use crate::settlement::{CheckPayment, Settlement};

/// The name of the service, which is also the name of its durable consumer. Under a new name,
/// every event would take effect a second time, so the service refuses to start. If you rename the
/// service, keep the old name in its `Subscription`.
pub const SERVICE: &str = "payment-service";

/// The handlers for the events of order-service. Each is an *external* handler: its `call` talks to
/// the gateway outside any transaction, and its `handle` then stores the result in a transaction.
fn handlers(settlement: Settlement, limits: &CallLimits) -> Handlers {
    let charges = ChargeHandler::new(settlement.clone());
    Handlers::new()
        .on_external::<OrderCreated>(charges, limits)
        .on_external::<OrderCancelled>(RefundHandler(settlement), limits)
        .ignoring(&["OrderPaid", "OrderDeclined", "OrderRefunded"])
        // Only for speed. Sharing is safe here, because these handlers only change rows, and leave
        // nothing in the transaction that the next event could inherit. Remove this line before a
        // handler uses `SET LOCAL` or `set_config`, as for a tenant, or anything else that the
        // method's documentation lists.
        .with_shared_transactions()
}

/// Runs the program: the service, or a command such as `migrate`.
pub fn run() -> ExitCode {
    run_with(gateway::connect)
}

/// Does the same with another choice of providers, as the tests of webhooks do.
pub fn run_with(connect: Connect) -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../migrations/payment-service"))
        .with_stream(events::stream())
        .run(async move |service, config| start(service, config, connect).await)
}

/// Adds the parts of the service that may depend on its settings, and serves until the shutdown.
/// The commands `migrate` and `health` do not reach this function, so they need no gateway.
async fn start(service: Service, config: Config, connect: Connect) -> Result<ExitCode, StartError> {
    if let Some(command) = &config.command {
        return run_command(command, &config, connect).await;
    }
    let guard = Arc::new(Guard::new(config.gateway()?, connect)?);
    let is_sandbox = guard.unchecked().is_sandbox;
    let limits = call_limits(&config, is_sandbox);
    let prefetch = config.service.consumer_config().prefetch;
    let settlement = {
        let guard = Arc::clone(&guard);
        move |state: &AppState| Settlement {
            outbox: state.outbox.clone(),
            guard,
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
        .with_task("monitor", |state, shutdown| {
            monitor::run(state.clone(), shutdown)
        })
        .with_task("gateway guard", {
            let guard = Arc::clone(&guard);
            move |state, shutdown| guard.watch(state.clone(), shutdown)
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
        .with_routes(http::routes)
        .with_public_routes(move |state| webhook::routes(state, guard))
        .with_readiness_probe(|state| probe::run(state.outbox))
        .serve(config.service)
        .await
}

async fn run_command(
    command: &Command,
    config: &Config,
    connect: Connect,
) -> Result<ExitCode, StartError> {
    let database = Database::new(&config.service, SERVICE)?;
    let account = || Account::new(&config.gateway()?, connect);
    Ok(match command {
        Command::Audit(options) => audit::run(database, &*account()?.gateway, options).await,
        Command::ConfirmMove(options) => {
            let account = account()?;
            if let Some(warning) = account.gateway.warning() {
                let _ = writeln!(stderr(), "{SERVICE}: {warning}");
            }
            database
                .run(|db| confirm_move::run(db, &account, options))
                .await
        }
        Command::WriteOff(options) => database.run(|db| write_off::run(db, options)).await,
    })
}

/// The handlers for the service's *timeouts*, which are messages that the service schedules for
/// itself, such as "look payment 7 up in two seconds".
///
/// These calls run in the background, because a customer is waiting for each new order. If 100
/// look-ups of older payments are due, the charge of a new order still goes first.
fn timeout_handlers(settlement: Settlement, limits: &CallLimits) -> Handlers {
    Handlers::new()
        .on_external::<CheckPayment>(settlement, &limits.in_background())
        // Safe for the same reason as in `handlers`. If you remove that line, remove this one too.
        .with_shared_transactions()
}

/// Returns the limits on calls to the gateway. All handlers share one set of limits, because the
/// provider counts all the requests of the service together.
fn call_limits(config: &Config, is_sandbox: bool) -> CallLimits {
    // This timeout covers a whole attempt, whereas `GATEWAY_TIMEOUT` covers one request. An attempt
    // first writes to the database, and then makes several requests: a look-up, a charge and
    // perhaps a confirmation.
    let timeout = 4 * config.gateway_timeout + Duration::from_secs(30);
    let concurrency = if is_sandbox {
        usize::MAX
    } else {
        config.gateway_concurrency.get()
    };
    let limits = CallLimits::from_timeout(timeout).with_concurrency(concurrency);
    match config.gateway_rate {
        Some(rate) => limits.with_rate(rate),
        None => limits,
    }
}
