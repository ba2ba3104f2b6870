//! What a service needs around its domain and its outbox: a builder, settings, process, HTTP, admin pages,
//! telemetry, database pools.
//!
//! [`Service`] puts them together. A program whose shape differs, such as `outbox-relay`, uses [`Process`] and
//! the other parts itself.

pub mod config;
pub mod http;
pub mod measure;
pub mod telemetry;

mod admin;
mod args;
mod body;
mod clock;
mod database;
mod fitness;
mod gate;
mod gauges;
mod headers;
mod health_command;
mod layers;
mod openapi;
mod prepare;
mod problem;
mod process;
mod publishing;
mod retention;
mod server;
mod service;
mod sessions;
mod signals;
mod start;
mod stderr;
#[macro_use]
mod states;
mod together;
mod trace;
mod trial;

pub use admin::admin;
pub use clock::watch_clock;
pub use database::{migrate, relay_pool};
pub use gauges::{Gauges, OldTransaction, oldest_transaction};
pub use health_command::check_health;
pub use prepare::{Migrations, prepare_database};
pub use process::Process;
pub use publishing::{Publishing, wal_config};
pub use retention::{BATCH, DELETE_PUBLISHED, Retention, Table};
pub use server::{Limits, bind, serve};
pub use service::{Resources, Service};
pub use sessions::ConnectionSettings;
pub use start::{StartError, run_program};
pub use together::Together;
