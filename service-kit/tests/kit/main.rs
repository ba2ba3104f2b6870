//! What service-kit does for every service.
//!
//! A test that needs a real process, for example to send a signal, runs the template of
//! `cargo dev new`, because the template is the smallest service that there is. A test of a team's
//! own routes, log lines and spans runs `support/notes-app`.

#![allow(clippy::unwrap_used, clippy::expect_used)] // test helpers may panic

mod access;
mod commands;
mod database;
mod dates;
mod health;
mod hosted;
mod issuer;
mod json_body;
mod output;
mod own_routes;
mod own_telemetry;
mod panics;
mod settings;
mod shapes;
mod shutdown;
mod streams;

use rustix::process::Signal;
use serde_json::json;
use test_support::processes::await_log_line;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, RequestBuilder, Service, TEMPLATE, new_database_of};
use uuid::Uuid;

/// The two kinds of program that service-kit runs: a service, and a relay on its own.
const PROGRAMS: [&str; 2] = [TEMPLATE, "outbox-relay"];

const NOTES: &str = "notes-app";

/// Keeps a service running after its first signal to stop.
const LONG_DRAIN: (&str, &str) = ("SHUTDOWN_DRAIN", "1h");

/// Starts the template on a new database.
async fn start_template(nats: &Nats, settings: &[(&str, &str)]) -> Service {
    start(TEMPLATE, nats, settings).await
}

/// Starts notes-app on a new database and a new broker, and waits until it is ready.
async fn start_notes(settings: &[(&str, &str)]) -> (Service, Nats) {
    let nats = Nats::start().await.unwrap();
    let service = start(NOTES, &nats, settings).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    (service, nats)
}

async fn start(program: &str, nats: &Nats, settings: &[(&str, &str)]) -> Service {
    let database = new_database_of(program).await.unwrap();
    let needed = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    Service::start(program, &[&needed, settings].concat())
        .await
        .unwrap()
}

/// Tells a service to stop, and returns all that it has logged until then. Use this to count lines,
/// because a line can still be in the log's queue after the response to its request.
///
/// Start the service with [`LONG_DRAIN`], because a process that exits waits only half a second for
/// that queue.
async fn stop_and_read_log(service: &Service) -> String {
    service.signal(Signal::TERM).await.unwrap();
    await_log_line(service, &["the process stops"]).await;
    service.log()
}

fn new_parcel_path() -> String {
    format!("/parcels/{}", Uuid::new_v4())
}

/// A request that creates a parcel in the template, which listens at `base_url`.
fn put_parcel(http: &reqwest::Client, base_url: &str) -> RequestBuilder {
    http.put(format!("{base_url}{}", new_parcel_path()))
        .json(&json!({"reference": Uuid::new_v4()}))
}
