//! Connects the service to its provider. `guard` keeps the service from calling the wrong account,
//! and `monitor` reports money that is stuck.

pub mod guard;
pub mod monitor;

use outbox_core::HandlerError;
use payment_gateway::{Gateway, GatewayConfig, GatewayError, HttpGateway, SANDBOX, Sandbox};
use service_kit::StartError;

/// Creates the provider that the settings name. It must send no request, so that the service starts
/// even while the provider is down.
pub type Connect = fn(&GatewayConfig) -> Result<Box<dyn Gateway>, StartError>;

/// Chooses the provider by the scheme of its URL. Add a provider here: see docs/gateway.md.
pub fn connect(config: &GatewayConfig) -> Result<Box<dyn Gateway>, StartError> {
    Ok(match config.url.split_once("://") {
        None if config.url == SANDBOX => Box::new(Sandbox::default()),
        Some(("http" | "https", _)) => Box::new(HttpGateway::new(config)?),
        Some(("stripe+http" | "stripe+https", _)) => {
            Box::new(payment_gateway::stripe::Stripe::new(config)?)
        }
        _ => {
            let problem = "must begin with https://, http:// or a provider's scheme such as stripe+https://, or be the word sandbox";
            return Err(StartError::setting("PAYMENT_GATEWAY_URL", problem));
        }
    })
}

/// Makes the library retry the event. Such retries never make it a dead letter, because the fault lies
/// with the gateway and not with the event.
pub fn retry(error: GatewayError) -> HandlerError {
    match error.retry_after() {
        Some(delay) => HandlerError::RetryAfter(delay, error.into()),
        None => HandlerError::Unavailable(error.into()),
    }
}
