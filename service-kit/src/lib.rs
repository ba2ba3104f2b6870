//! Settings, supervision, HTTP, telemetry and database pools for a service. Start with [`Service`].
//!
//! # Your own log lines and spans
//!
//! Use `tracing` as in any application. In a route or a handler, each line gets the ids of its request
//! or event. If you export traces, the line also gets `trace_id`, and your span is a child of the
//! request's or the event's span.
//!
//! - `#[tracing::instrument]` records every argument. An event shows only its ids and its type there,
//!   but skip an argument of your own that has a secret, such as a request's body.
//! - `RUST_LOG` also selects your spans. A span of the level `debug` is exported only within another
//!   exported span.
//! - Every span that `RUST_LOG` enables is exported, also that of a dependency. For example, the span
//!   of tower-http's `TraceLayer` has the whole query, and with `include_headers` also tokens and
//!   cookies. Look at a layer's span before you add the layer or lower the level.
//! - Log lines are not exported, because they can quote data. So `instrument(err)` does not mark your
//!   span as failed. The event's span is marked if its attempt fails. After a failure in a shared
//!   transaction, the event first runs again alone, so the trace shows your spans twice.
//! - A task that you spawn has no ids, unless you spawn `future.in_current_span()`. Neither has the
//!   stream of a response's body, an outer layer, a group of `GroupCommit`, or your own `handle_batch`.
//!
//! To pass a trace on to another service of yours, send the header `traceparent`. service-kit installs
//! the global propagator, so you can copy `trace_headers` from `payment-gateway/src/http.rs`.
//! Its result is empty unless you export traces. Depend on version 0.33 of the crates opentelemetry
//! and opentelemetry-http, as service-kit does, because another version has a propagator of its own,
//! which writes no header.

pub mod config;
pub mod http;
#[doc(hidden)]
pub mod telemetry;

mod database_command;
mod db;
mod health;
mod relay;
mod service;
mod start;
mod supervisor;
mod value;

pub use database_command::Database;
pub use db::migrate::migrate;
pub use health::WRONG_SETTINGS;
pub use relay::run_relay;
pub use service::{AppState, Service};
pub use start::StartError;

// For the other crates of this repository. Semantic versioning does not cover these.
#[doc(hidden)]
pub use {
    db::connection::ConnectionSettings,
    db::pool::relay_pool,
    health::check_health,
    http::server::{Limits, bind, serve},
    supervisor::stop_signal,
};
