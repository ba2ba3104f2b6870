//! Settings, supervision, HTTP, telemetry and database pools for a service. Start with [`Service`].

pub mod config;
pub mod http;
pub mod telemetry;

mod db;
mod health;
mod relay;
mod service;
mod start;
mod supervisor;
mod value;

pub use db::connection::ConnectionSettings;
pub use db::migrate::{migrate, migrate_command};
pub use db::pool::relay_pool;
pub use health::check_health;
pub use http::admin::admin;
pub use http::server::{Limits, bind, serve};
pub use relay::run_relay;
pub use service::{AppState, Service};
pub use start::{StartError, run_program};
pub use supervisor::{Supervisor, retry_setup, stop_signal};
pub use telemetry::traces::trace_link;
