//! template-service: a service for parcels.
//!
//! This file connects the parts of the service. Your own rules and SQL belong in the module
//! `parcel`.

// dev: only in the template
// A comment that begins with `dev:` tells `cargo dev new` which lines to repeat or to leave out.
// A file in which no line remains is left out too.
// sample-service and its event stand for whatever `--consumes` names. ParcelPacked stands for the
// first event of `--publishes`, and ParcelShipped for each further event, which gets an *action*.
// dev: end
pub mod config;
// dev: if it publishes
pub mod events;
// dev: end
pub mod follow_up;
// dev: if it publishes
pub mod http;
// dev: end
pub mod parcel;
// dev: for each consumed stream
pub mod samples;
// dev: end

use std::process::ExitCode;

use service_kit::{Service, StartError};

use crate::config::Config;

/// The name of the service, and also of its durable consumer, under which the broker and the
/// database remember which events the service has handled. If you rename the service, keep the old
/// name in each `Subscription`. A new name would apply the stream's events again, so the service
/// refuses to start with one.
pub const SERVICE: &str = "template-service";

/// Runs the program, which either serves or carries out a command such as `migrate`.
pub fn run() -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../../migrations/template-service"))
        // dev: if it publishes
        .with_stream(events::stream())
        // dev: end
        .run(start)
}

/// Adds the parts of the service that may depend on the settings, and then serves until shutdown.
/// The commands `migrate` and `health` do not call this function.
async fn start(service: Service, config: Config) -> Result<ExitCode, StartError> {
    let other_system = follow_up::OtherSystem::new(config.follow_up_url)?;
    service
        .with_timeouts(|state| follow_up::handlers(state.db.clone(), other_system))
        // dev: for each consumed stream
        .with_consumer(samples::subscription(), |_| samples::handlers())
        // dev: end
        // dev: if it publishes
        .with_routes(http::routes)
        .with_readiness_probe(|state| parcel::probe(state.outbox))
        // dev: end
        .serve(config.service)
        .await
}
