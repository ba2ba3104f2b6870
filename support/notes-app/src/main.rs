//! A service with the code that a team would write: log lines, spans, layers and fallbacks. It uses
//! only the public API. The tests of service-kit run it, and docs/routes.md points to it.

mod handlers;
mod panics;
mod routes;

use std::process::ExitCode;

use axum::http::header::{AUTHORIZATION, CONTENT_TYPE, RETRY_AFTER};
use axum::http::{HeaderName, HeaderValue, Method};
use outbox_core::{StreamSpec, Subscription};
use service_kit::config::ServiceConfig;
use service_kit::{Service, StartError};
use tower_http::cors::CorsLayer;

#[derive(clap::Parser)]
struct Config {
    #[command(flatten)]
    service: ServiceConfig,
    /// The origin of the web pages that may call the whole API.
    #[arg(long, env)]
    web_origin: Option<HeaderValue>,
    /// Install a tracing subscriber before service-kit does.
    #[arg(long, env)]
    own_subscriber: bool,
    /// Install a panic hook before service-kit does.
    #[arg(long, env)]
    own_panic_hook: bool,
    /// Panic when the service has stopped.
    #[arg(long, env)]
    panic_after_serve: bool,
}

fn stream() -> StreamSpec {
    StreamSpec {
        name: "NOTES".to_owned(),
        subject_prefix: "notes".to_owned(),
        source: "/notes-app".to_owned(),
    }
}

fn main() -> ExitCode {
    Service::new("notes-app", env!("CARGO_PKG_VERSION"))
        .with_stream(stream())
        .run(start)
}

async fn start(mut service: Service, config: Config) -> Result<ExitCode, StartError> {
    if config.own_subscriber {
        tracing_subscriber::fmt::init();
    }
    if config.own_panic_hook {
        panics::install_hook();
    }
    if let Some(origin) = config.web_origin {
        service = allow_origin(service, origin);
    }
    let ended = serve(service, config.service).await;
    assert!(!config.panic_after_serve, "the clean-up has a bug");
    ended
}

async fn serve(service: Service, config: ServiceConfig) -> Result<ExitCode, StartError> {
    let subscription = Subscription::new(stream(), "notes-app");
    // Stands for the background work of a dependency.
    let service = service.with_task("housekeeping", |_, shutdown| async move {
        drop(tracing::debug_span!("housekeeping"));
        shutdown.cancelled().await;
    });
    service
        .with_routes(routes::protected)
        .with_public_routes(routes::public)
        .with_routes(panics::routes)
        .with_consumer(subscription, |_| handlers::for_events())
        .with_timeouts(|_| handlers::for_timeouts())
        .serve(config)
        .await
}

fn allow_origin(service: Service, origin: HeaderValue) -> Service {
    let idempotency_key = HeaderName::from_static("idempotency-key");
    let cors = CorsLayer::new()
        .allow_origin(origin)
        .allow_methods([Method::GET, Method::POST, Method::PUT])
        .allow_headers([AUTHORIZATION, CONTENT_TYPE, idempotency_key])
        .expose_headers([RETRY_AFTER]);
    service.with_outer_layers(|api, _state| api.layer(cors))
}
