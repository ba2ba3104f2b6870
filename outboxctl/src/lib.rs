//! The operator's CLI and web UI. The queries and repairs are in `outbox_core::admin`.

mod advice;
mod cli;
mod commands;
mod connection;
mod error;
mod format;
mod output;
mod problems;
mod status;
mod timeline;
#[doc(hidden)]
pub mod web;

pub use cli::run;

// For the other crates of this repository. Semantic versioning does not cover these.
#[doc(hidden)]
pub use {
    connection::connect,
    status::ServiceStatus,
    timeline::{Component, Step, Timeline},
};
