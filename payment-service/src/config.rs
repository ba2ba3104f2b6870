//! The settings of payment-service.

use std::time::Duration;

use clap::{Parser, Subcommand};
use service_kit::config::{ServiceConfig, duration};

/// Charges for orders and publishes an event for each change. Every setting is a flag and an environment variable.
#[derive(Debug, Parser)]
#[command(name = "payment-service", version)]
#[command(mut_arg("http_addr", |arg| arg.default_value("127.0.0.1:8081")))]
#[command(mut_arg("admin_addr", |arg| arg.default_value("127.0.0.1:9081")))]
pub struct Config {
    /// The settings that all services share.
    #[command(flatten)]
    pub service: ServiceConfig,
    /// URL of the payment gateway, such as `https://gateway.example` [default: the built-in sandbox].
    #[arg(help_heading = "Gateway", long, env, hide_env_values = true)]
    pub payment_gateway_url: Option<String>,
    /// How long the service waits for a response of the gateway.
    #[arg(help_heading = "Gateway", long, env, default_value = "5s", value_parser = duration)]
    pub gateway_timeout: Duration,
    /// Maximum number of concurrent charges and refunds of one instance, up to CONSUMER_PREFETCH. The sandbox has no limit.
    #[arg(help_heading = "Gateway", long, env, default_value = "32")]
    pub gateway_concurrency: std::num::NonZeroUsize,
    /// Maximum number of charges and refunds that one instance starts in a second [default: unlimited].
    #[arg(help_heading = "Gateway", long, env)]
    pub gateway_rate: Option<std::num::NonZeroU32>,
    /// Wait between two searches for charges to refund. It doubles while refunds fail, up to 12 times this value.
    #[arg(help_heading = "Gateway", long, env, default_value = "5s", value_parser = duration)]
    pub refund_interval: Duration,
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// The commands that only this service has.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Compare the gateway's charges with the payments. Exit with 1 if they differ or cannot be read.
    ///
    /// Set DATABASE_URL and PAYMENT_GATEWAY_URL, or give their flags before `audit`.
    Audit(crate::audit::Options),
}
