//! The settings of order-service.

use std::time::Duration;

use clap::{Parser, Subcommand};
use service_kit::config::{ServiceConfig, Switch, duration};

/// Takes orders and publishes an event for each change. You can give every setting as a flag or as
/// an environment variable.
#[derive(Debug, Parser)]
#[command(name = "order-service", version)]
#[command(mut_arg("http_addr", |arg| arg.default_value("127.0.0.1:8080")))]
#[command(mut_arg("admin_addr", |arg| arg.default_value("127.0.0.1:9080")))]
pub struct Config {
    /// The settings that all services share.
    #[command(flatten)]
    pub service: ServiceConfig,
    /// How long the service remembers an Idempotency-Key.
    #[arg(long, env, default_value = "1d", value_parser = duration)]
    pub idempotency_retention: Duration,
    /// Whether orders that are placed at the same time share a transaction, which raises the
    /// throughput.
    #[arg(help_heading = "Database", long, env, default_value = "on")]
    pub group_commit: Switch,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The commands that only this service has.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Cancel any customer's order. This is a dry run until you add --yes. The exit code is 1 if
    /// the order is unknown or declined, or if the command has failed.
    ///
    /// Set DATABASE_URL to the service's own URL, or give its flag before `cancel`.
    Cancel(crate::cancel::Options),
}
