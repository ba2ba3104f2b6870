//! What service-kit does for every service.
//!
//! A test that needs a real process, for example to send a signal, runs the template of
//! `cargo dev new`, because the template is the smallest service that there is.

#![allow(clippy::unwrap_used, clippy::expect_used)] // test helpers may panic

mod commands;
mod database;
mod dates;
mod health;
mod hosted;
mod issuer;
mod json_body;
mod output;
mod settings;
mod shapes;
mod shutdown;
mod streams;

use serde_json::json;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, RequestBuilder, Service, TEMPLATE, eventually, new_database};
use uuid::Uuid;

/// The two kinds of program that service-kit runs: a service, and a relay on its own.
const PROGRAMS: [&str; 2] = [TEMPLATE, "outbox-relay"];

/// Starts the template on a new database.
async fn start_template(nats: &Nats, settings: &[(&str, &str)]) -> Service {
    let database = new_database("parcels").await.unwrap();
    let needed = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    Service::start(TEMPLATE, &[&needed, settings].concat())
        .await
        .unwrap()
}

async fn await_log_line(service: &Service, part: &str) -> String {
    eventually(WAIT_TIMEOUT, part, async || {
        let log = service.log();
        let line = log.lines().find(|line| line.contains(part));
        line.map(str::to_owned).ok_or(service.log_tail())
    })
    .await
}

fn new_parcel_path() -> String {
    format!("/parcels/{}", Uuid::new_v4())
}

/// A request that creates a parcel in the template, which listens at `base_url`.
fn put_parcel(http: &reqwest::Client, base_url: &str) -> RequestBuilder {
    http.put(format!("{base_url}{}", new_parcel_path()))
        .json(&json!({"reference": Uuid::new_v4()}))
}
