//! The operator's CLI and web UI. Both show what the queries and repairs of `admin` return.

#[doc(hidden)]
pub mod admin;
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
