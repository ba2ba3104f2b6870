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
mod connection;
mod database;
mod headers;
mod health_command;
mod layers;
mod load_shed;
mod openapi;
mod prepare;
mod probe;
mod problem;
mod process;
mod server;
mod service;
mod signals;
mod start;
mod stderr;
mod trace;

pub use admin::admin;
pub use connection::ConnectionSettings;
pub use database::{migrate, relay_pool};
pub use health_command::check_health;
pub use prepare::retry_setup;
pub use process::Process;
pub use server::{Limits, bind, serve};
pub use service::{Resources, Service};
pub use signals::stop_signal;
pub use start::{StartError, run_program};
pub use trace::trace_link;
