//! The payment gateway client. Its calls cannot be rolled back; idempotency keys make them safe to retry.

mod http;

use std::sync::Arc;
use std::time::Duration;

use outbox_core::TRACE;
use serde::{Deserialize, Serialize};
use service_kit::StartError;
use tracing::Instrument;
use uuid::Uuid;

use self::http::HttpGateway;

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Charge {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: i64,
    pub currency: String,
}

#[derive(Debug, Clone, PartialEq, Eq, Serialize)]
pub struct Refund {
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub charge_id: String,
    pub amount: i64,
    pub currency: String,
}

impl Charge {
    /// Builds a full refund.
    pub(crate) fn refund(&self, charge_id: String) -> Refund {
        let Self { payment_id, order_id, amount, currency } = self.clone();
        Refund { payment_id, order_id, charge_id, amount, currency }
    }
}

/// The response to a charge. A decline is a response, not an error.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChargeOutcome {
    Captured { charge_id: String },
    Declined { reason: String },
}

/// A charge in the gateway's list.
#[derive(Debug, Deserialize)]
pub struct ListedCharge {
    pub id: String,
    pub payment_id: Uuid,
    pub order_id: Uuid,
    pub amount: i64,
    pub currency: String,
    /// `captured` or `refunded`.
    pub status: String,
}

#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum GatewayError {
    /// The outcome is in doubt. Retry with the same key.
    #[error("the gateway call failed: {0}")]
    Transient(String),
    /// As `Transient`, and the gateway wants no request for this time.
    #[error("the gateway responded with {status}, and asks to wait for {} s", delay.as_secs())]
    RetryAfter { status: String, delay: Duration },
    /// The gateway holds no money under this key, and never will.
    #[error("the gateway rejected the request: {0}")]
    Rejected(String),
    /// The charge under this key was captured and later refunded.
    #[error("the gateway has refunded this charge already")]
    AlreadyRefunded { charge_id: String },
}

impl GatewayError {
    /// Whether the gateway holds no money under this key, and never will.
    pub(crate) fn is_final(&self) -> bool {
        match self {
            Self::Rejected(_) | Self::AlreadyRefunded { .. } => true,
            Self::Transient(_) | Self::RetryAfter { .. } => false,
        }
    }
}

/// Counts and traces each request. Cheap to clone.
#[derive(Debug, Clone)]
pub struct Gateway(Arc<Kind>);

#[derive(Debug)]
enum Kind {
    Http(Box<HttpGateway>),
    Sandbox,
}

impl Gateway {
    /// Without `url`, uses the built-in sandbox, which declines only amounts that end in 13.
    pub fn new(url: Option<&str>, timeout: Duration) -> Result<Self, StartError> {
        let kind = match url {
            Some(url) => Kind::Http(Box::new(HttpGateway::new(url, timeout)?)),
            None => Kind::Sandbox,
        };
        Ok(Self(Arc::new(kind)))
    }

    pub fn warn_if_sandbox(&self) {
        if let Kind::Sandbox = *self.0 {
            tracing::warn!("PAYMENT_GATEWAY_URL is not set: the built-in sandbox approves payments and moves no money");
        }
    }

    /// `key` is the idempotency key.
    pub async fn charge(&self, key: Uuid, charge: &Charge) -> Result<ChargeOutcome, GatewayError> {
        let request = async {
            match &*self.0 {
                Kind::Http(gateway) => gateway.charge(key, charge).await,
                Kind::Sandbox if charge.amount % 100 == 13 => {
                    Ok(ChargeOutcome::Declined { reason: "insufficient_funds".to_owned() })
                }
                Kind::Sandbox => Ok(ChargeOutcome::Captured { charge_id: format!("sandbox-{key}") }),
            }
        };
        instrumented("charge", request, |charged| match charged {
            ChargeOutcome::Captured { .. } => "done",
            ChargeOutcome::Declined { .. } => "declined",
        })
        .await
    }

    /// `key` is the idempotency key.
    pub async fn refund(&self, key: Uuid, refund: &Refund) -> Result<(), GatewayError> {
        let request = async {
            match &*self.0 {
                Kind::Http(gateway) => gateway.refund(key, refund).await,
                Kind::Sandbox => Ok(()),
            }
        };
        instrumented("refund", request, |()| "done").await
    }

    /// All charges that took money; `None` if the gateway has no such list.
    pub async fn list_charges(&self) -> Result<Option<Vec<ListedCharge>>, GatewayError> {
        match &*self.0 {
            Kind::Http(gateway) => gateway.list_charges().await,
            Kind::Sandbox => Ok(None),
        }
    }
}

/// Runs `request` in a span, and counts its outcome.
async fn instrumented<A>(
    call: &'static str,
    request: impl Future<Output = Result<A, GatewayError>>,
    outcome: impl Fn(&A) -> &'static str,
) -> Result<A, GatewayError> {
    let span = tracing::trace_span!(target: TRACE, "gateway", otel.name = call, otel.kind = "client");
    let response = request.instrument(span).await;
    let outcome = match &response {
        Ok(response) => outcome(response),
        Err(error) if error.is_final() => "rejected",
        Err(_) => "transient",
    };
    metrics::counter!(crate::metrics::GATEWAY_CALLS, "call" => call, "outcome" => outcome).increment(1);
    response
}
