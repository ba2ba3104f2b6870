//! What a service needs around its domain and its outbox: a builder, settings, process, HTTP, admin pages,
//! telemetry, database pools.
//!
//! [`Service`] puts them together. A program whose shape differs, such as `outbox-relay`, uses [`Process`] and
//! the other parts itself.

pub mod config;
pub mod http;
pub mod telemetry;

mod db;
mod health;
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
pub use service::{Resources, Service};
pub use signals::stop_signal;
pub use start::{StartError, run_program};
pub use supervisor::{Process, retry_setup};
pub use telemetry::traces::trace_link;
