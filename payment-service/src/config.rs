//! The settings of payment-service.

use std::time::Duration;

use clap::{Parser, Subcommand};
use payment_gateway::GatewayConfig;
use service_kit::StartError;
use service_kit::config::{ServiceConfig, duration};

use crate::operator::{audit, confirm_move, write_off};

/// Charges for orders and publishes an event for each change. You can give every setting as a flag
/// or as an environment variable.
// Without `Debug`, because that would print the gateway's secrets.
#[derive(Parser)]
#[command(name = "payment-service", version)]
#[command(mut_arg("http_addr", |arg| arg.default_value("127.0.0.1:8081")))]
#[command(mut_arg("admin_addr", |arg| arg.default_value("127.0.0.1:9081")))]
pub struct Config {
    /// The settings that all services share.
    #[command(flatten)]
    pub service: ServiceConfig,
    /// URL of the payment gateway, such as `https://gateway.example` or
    /// `stripe+https://api.stripe.com`, or the word `sandbox` for a gateway that moves no money.
    /// This setting is required.
    #[arg(help_heading = "Gateway", long, env, hide_env_values = true)]
    pub payment_gateway_url: Option<String>,
    /// The gateway's API key, which the built-in providers send as a bearer token.
    #[arg(help_heading = "Gateway", long, env, hide_env_values = true)]
    pub gateway_api_key: Option<String>,
    /// The secret with which the gateway signs its webhooks. Without this secret, the service
    /// accepts no webhooks.
    #[arg(help_heading = "Gateway", long, env, hide_env_values = true)]
    pub gateway_webhook_secret: Option<String>,
    /// Timeout of each HTTP request to the gateway.
    #[arg(hide_short_help = true)]
    #[arg(help_heading = "Gateway", long, env, default_value = "5s", value_parser = duration)]
    pub gateway_timeout: Duration,
    /// How long the gateway may keep working on a request after the service has stopped waiting. If
    /// the gateway rejects a repeated charge during this time, the service does not decline the
    /// order yet, because the first request may still succeed.
    #[arg(hide_short_help = true)]
    #[arg(help_heading = "Gateway", long, env, default_value = "1m", value_parser = duration)]
    pub gateway_processing_time: Duration,
    /// How long an order may stay unpaid after it was placed. After this deadline, the service
    /// starts no new charge, cancels a pending charge, and declines the order.
    #[arg(hide_short_help = true)]
    #[arg(help_heading = "Gateway", long, env, default_value = "24h", value_parser = duration)]
    pub payment_deadline: Duration,
    /// Maximum number of charges, look-ups and refunds that one instance has in flight at once.
    /// CONSUMER_PREFETCH also limits that number. The sandbox has no limit.
    #[arg(hide_short_help = true)]
    #[arg(help_heading = "Gateway", long, env, default_value = "32")]
    pub gateway_concurrency: std::num::NonZeroUsize,
    /// Maximum number of attempts that one instance starts per second. One attempt can make several
    /// requests to the gateway [default: unlimited].
    #[arg(hide_short_help = true)]
    #[arg(help_heading = "Gateway", long, env)]
    pub gateway_rate: Option<std::num::NonZeroU32>,
    #[command(subcommand)]
    pub command: Option<Command>,
}

impl Config {
    /// # Errors
    /// `PAYMENT_GATEWAY_URL` is not set. It has no default, because the sandbox would mark real
    /// orders as paid.
    pub fn gateway(&self) -> Result<GatewayConfig, StartError> {
        let url = self.payment_gateway_url.as_deref().unwrap_or_default();
        if url.is_empty() {
            let problem =
                "is required: the URL of your gateway, or `sandbox` for one that moves no money";
            return Err(StartError::setting("PAYMENT_GATEWAY_URL", problem));
        }
        let mut config = GatewayConfig::new(url, self.gateway_api_key.as_deref());
        config.webhook_secret = self.gateway_webhook_secret.clone();
        config.timeout = self.gateway_timeout;
        Ok(config)
    }
}

/// The commands that only this service has.
#[derive(Debug, Subcommand)]
pub enum Command {
    /// Compare the gateway's charges with the service's payments. The exit code is 1 if they
    /// differ, and 3 if they could not be compared.
    ///
    /// Set DATABASE_URL and PAYMENT_GATEWAY_URL, or give their flags before `audit`.
    Audit(audit::Options),
    /// Let the service use the gateway of these settings, although another gateway or account has
    /// its charges. The command lists the orders that are unfinished there, and declines those that
    /// are in doubt. The exit code is 1 if the move is not possible yet.
    ///
    /// Set DATABASE_URL and the new gateway's settings, or give their flags before `confirm-move`.
    ConfirmMove(confirm_move::Options),
    /// Take over the refund of a payment that `outboxctl status` reports, so that the service
    /// neither refunds nor reports the payment any more. The exit code is 1 if the payment is
    /// unknown, is not reported, or can still pay for its order.
    ///
    /// Set DATABASE_URL, or give its flag before `write-off`.
    WriteOff(write_off::Options),
}
