//! The payment gateway: what the service needs from a provider, in the service's own terms.
//!
//! A call cannot be rolled back, and its response can be lost. An idempotency key does not close
//! that gap: providers forget keys after hours or days, and until then they replay the first
//! response, even a 500 that hides a charge. So the provider's current state is the truth, and the
//! service [looks a payment up](Gateway::look_up) before it repeats a call.
//!
//! To add a provider, implement [`Gateway`] in a module of its own, and give it a line in
//! [`connect`].

mod client;
mod http;
mod instrumented;
mod sandbox;
mod stripe;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use async_trait::async_trait;
use axum::http::HeaderMap;
use outbox_core::HandlerError;
use serde::{Deserialize, Serialize};
use service_kit::StartError;
use service_kit::config::secret;
use uuid::Uuid;

use self::http::HttpGateway;
use self::instrumented::Instrumented;
use self::sandbox::Sandbox;
use self::stripe::Stripe;

/// The value of `PAYMENT_GATEWAY_URL` that selects the built-in sandbox.
pub const SANDBOX: &str = "sandbox";

const URL_SETTING: &str = "PAYMENT_GATEWAY_URL";

/// A payment provider.
#[async_trait]
pub trait Gateway: Send + Sync {
    /// Asks for the money. A decline is a status, not an error.
    ///
    /// A provider with two steps returns [`ChargeStatus::Created`] first. The service stores that
    /// id, and calls again with [`ChargeRequest::charge_id`].
    async fn charge(&self, request: &ChargeRequest) -> Result<Charge, GatewayError>;

    /// Returns the charges of a payment in their current state, and moves no money. A provider that
    /// can search by `payment_id` may ignore `known`.
    async fn look_up(
        &self,
        payment_id: Uuid,
        known: Known<'_>,
    ) -> Result<Vec<Charge>, GatewayError>;

    /// Returns all the money of a charge, or cancels the charge if it is pending. Returns its new
    /// status.
    ///
    /// However often this is called, and under whatever keys, the provider must not return more
    /// than it took.
    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError>;

    /// Returns every charge, for `payment-service audit`; `None` if the provider has no such list.
    async fn list(&self) -> Result<Option<Vec<ListedCharge>>, GatewayError> {
        Ok(None)
    }

    /// Verifies a webhook, and returns the id of the payment that it concerns, if any.
    fn verify_webhook(
        &self,
        _headers: &HeaderMap,
        _body: &[u8],
    ) -> Result<Option<Uuid>, WebhookError> {
        Err(WebhookError::NotConfigured)
    }
}

/// How to reach a provider. URL and secrets may have the form `file:PATH`, and are then read for
/// each request.
#[derive(Clone)]
pub struct GatewayConfig {
    /// Its scheme selects the provider.
    pub url: String,
    /// Sent as a bearer token.
    pub api_key: Option<String>,
    /// The key of the webhooks' signatures.
    pub webhook_secret: Option<String>,
    /// Of one request.
    pub timeout: Duration,
}

/// Returns the provider that `config.url` names. It sends no request.
///
/// # Errors
/// The URL names no provider, or the provider lacks a setting.
pub fn connect(config: &GatewayConfig) -> Result<Arc<dyn Gateway>, StartError> {
    let url = secret(URL_SETTING, &config.url)?;
    let gateway: Box<dyn Gateway> = match url.split_once("://") {
        None if url == SANDBOX => Box::new(Sandbox::new()),
        Some(("http" | "https", _)) => Box::new(HttpGateway::new(config)?),
        Some(("stripe+http" | "stripe+https", _)) => Box::new(Stripe::new(config)?),
        _ => {
            let problem =
                "must begin with https://, http:// or stripe+https://, or be the word sandbox";
            return Err(StartError::setting(URL_SETTING, problem));
        }
    };
    Ok(Arc::new(Instrumented(gateway)))
}

/// A request for the money of an order.
#[derive(Debug, Clone)]
pub struct ChargeRequest {
    /// The idempotency key. It protects against a call that is still in flight, which a look-up may
    /// not show yet.
    pub key: Uuid,
    /// The provider must be able to find the charge by this id.
    pub payment_id: Uuid,
    /// The order that is paid.
    pub order_id: Uuid,
    /// The id in order-service, not the provider's.
    pub customer_id: Option<Uuid>,
    /// What to charge.
    pub payment_method: Option<PaymentMethod>,
    /// In minor units of ISO 4217.
    pub amount: i64,
    /// A code of ISO 4217.
    pub currency: String,
    /// The charge that an earlier call has [created](ChargeStatus::Created).
    pub charge_id: Option<String>,
}

/// The provider's token for a card or an account. Its `Debug` output hides it, so that it reaches
/// no log.
#[derive(Clone, Serialize, Deserialize)]
pub struct PaymentMethod(pub String);

impl fmt::Debug for PaymentMethod {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PaymentMethod(..)")
    }
}

/// What the service knows about the charge that it looks up.
#[derive(Debug, Clone, Copy)]
pub enum Known<'a> {
    /// Its id. That charge alone suffices.
    Id(&'a str),
    /// The service has never stored an id, so it has confirmed no [created](ChargeStatus::Created)
    /// charge. Only a provider with two steps may skip its search. With one step, the call whose
    /// response was lost has taken the money.
    Unconfirmed,
    /// Nothing: a restored backup may have lost the id.
    Nothing,
}

/// A request to return the whole amount of a charge.
#[derive(Debug, Clone)]
pub struct RefundRequest {
    /// The idempotency key.
    pub key: Uuid,
    /// The payment that the charge belongs to.
    pub payment_id: Uuid,
    /// The order of that payment.
    pub order_id: Uuid,
    /// The provider's id of the charge.
    pub charge_id: String,
    /// In minor units of ISO 4217.
    pub amount: i64,
    /// A code of ISO 4217.
    pub currency: String,
}

/// A charge as the provider sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Charge {
    /// The provider's id.
    pub id: String,
    /// Its state at the time of the response.
    pub status: ChargeStatus,
}

impl Charge {
    /// Of the charges of one payment, the one that has come furthest with the money. There are
    /// several after compensation, or if a created charge was never confirmed.
    pub(crate) fn furthest(charges: Vec<Self>) -> Option<Self> {
        charges
            .into_iter()
            .max_by_key(|charge| match charge.status {
                ChargeStatus::Created => 0,
                ChargeStatus::Declined(_) => 1,
                ChargeStatus::Refunded => 2,
                ChargeStatus::RefundPending => 3,
                ChargeStatus::Pending => 4,
                ChargeStatus::Captured | ChargeStatus::RefundFailed(_) => 5,
            })
    }
}

/// Where the money of a charge is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChargeStatus {
    /// The charge exists, and no money moves before a second call confirms it.
    Created,
    /// The provider waits for the customer or for a bank.
    Pending,
    /// The provider has taken the money.
    Captured,
    /// The charge was declined or cancelled, for this reason. It took no money.
    Declined(String),
    /// The provider has accepted a refund, and has not completed it.
    RefundPending,
    /// A refund has failed for this reason, so the provider still has the money.
    RefundFailed(String),
    /// The customer has the money again.
    Refunded,
}

impl ChargeStatus {
    /// Returns true if the provider has the customer's money, or may yet take it.
    pub fn may_hold_money(&self) -> bool {
        !matches!(self, Self::Declined(_) | Self::Refunded)
    }
}

/// An entry of [`Gateway::list`].
#[derive(Debug, Clone)]
pub struct ListedCharge {
    /// Its id and status.
    pub charge: Charge,
    /// From the [`ChargeRequest`].
    pub payment_id: Uuid,
    /// From the [`ChargeRequest`].
    pub order_id: Uuid,
    /// In minor units of ISO 4217.
    pub amount: i64,
    /// A code of ISO 4217.
    pub currency: String,
}

/// Why a call has no result. No text in it contains a secret or a payment method.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum GatewayError {
    /// The provider refuses this very request, for example its amount. This says nothing about
    /// earlier requests.
    #[error("the gateway rejected the request: {0}")]
    Rejected(String),
    /// The request certainly had no effect: there was no connection, or a rate limit turned it
    /// away.
    #[error("the gateway is unavailable: {reason}")]
    Unavailable {
        /// What happened.
        reason: String,
        /// The wait that the provider asks for.
        retry_after: Option<Duration>,
    },
    /// Any other failure, including our own, such as a wrong API key. The request may have had an
    /// effect.
    #[error("the gateway call failed: {reason}")]
    InDoubt {
        /// What happened.
        reason: String,
        /// The wait that the provider asks for.
        retry_after: Option<Duration>,
    },
}

impl GatewayError {
    fn in_doubt(reason: impl ToString) -> Self {
        Self::InDoubt {
            reason: reason.to_string(),
            retry_after: None,
        }
    }

    /// Retries the event without a limit. A dead letter would leave its money where nobody looks
    /// for it.
    pub(crate) fn retry(self) -> HandlerError {
        match self {
            Self::Unavailable {
                retry_after: Some(delay),
                ..
            }
            | Self::InDoubt {
                retry_after: Some(delay),
                ..
            } => HandlerError::RetryAfter(delay, self.into()),
            Self::Unavailable { .. } => HandlerError::Unavailable(self.into()),
            Self::Rejected(_) | Self::InDoubt { .. } => HandlerError::InDoubt(self.into()),
        }
    }
}

/// Why a webhook is refused.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum WebhookError {
    /// The provider sends no webhooks, or `GATEWAY_WEBHOOK_SECRET` is not set.
    #[error("the service accepts no webhooks")]
    NotConfigured,
    /// The signature is missing or wrong.
    #[error("the signature is not valid")]
    InvalidSignature,
    /// The signature is valid, but too old: somebody may be replaying it.
    #[error("the signature has expired")]
    Expired,
}
