//! template-service: a service for parcels.

// dev: only in the template
// A comment that begins with `dev:` tells `cargo dev new` which lines to repeat or to leave out.
// A file in which no line remains is left out too.
// sample-service and its event stand for whatever `--consumes` names.
// dev: end
pub mod config;
// dev: if it publishes
pub mod events;
pub mod http;
// dev: end
pub mod parcel;
// dev: for each consumed stream
pub mod samples;
// dev: end

use std::process::ExitCode;

use service_kit::{Service, StartError};

use crate::config::Config;

/// Also the durable consumer's name. Never change it: every retained event would be applied again.
pub const SERVICE: &str = "template-service";

/// Runs the program: the service, or a command such as `migrate`.
pub fn run() -> ExitCode {
    Service::new(SERVICE, env!("CARGO_PKG_VERSION"))
        .with_migrations(sqlx::migrate!("../../migrations/template-service"))
        // dev: if it publishes
        .with_stream(events::stream())
        // dev: end
        .run(start)
}

/// Adds the parts that may depend on the settings, and serves. `migrate` and `health` do not come here.
async fn start(service: Service, config: Config) -> Result<ExitCode, StartError> {
    service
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
