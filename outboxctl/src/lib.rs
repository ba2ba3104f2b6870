//! The operator's CLI and web UI. The queries and repairs are in `outbox_core::admin`.

mod cli;
mod commands;
mod connection;
mod error;
mod format;
mod output;
mod problems;
mod status;
mod timeline;
pub mod web;

pub use cli::run;
pub use connection::connect;
pub use status::ServiceStatus;
pub use timeline::{Component, Step, Timeline};
