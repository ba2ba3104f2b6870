//! Settings, supervision, HTTP, telemetry and database pools for a service. Start with [`Service`].

pub mod config;
pub mod http;
#[doc(hidden)]
pub mod telemetry;

mod db;
mod health;
mod relay;
mod service;
mod start;
mod supervisor;
mod value;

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
