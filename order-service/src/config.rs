//! The settings of order-service.

use std::time::Duration;

use clap::Parser;
use service_kit::config::{ServiceConfig, Switch, duration};

/// Takes orders and publishes an event for each change. Every setting is a flag and an environment
/// variable.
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
    /// Let concurrent orders share a transaction, for more throughput.
    #[arg(long, env, default_value = "off")]
    pub group_commit: Switch,
}
