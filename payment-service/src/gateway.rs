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
use std::time::{Duration, Instant};

use async_trait::async_trait;
use axum::http::HeaderMap;
use outbox_core::HandlerError;
use serde::{Deserialize, Serialize};
use service_kit::StartError;
use service_kit::config::secret;
use time::OffsetDateTime;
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
    /// Asks for the money. A decline is a status, and not an error. Report a decline only when the
    /// charge can no longer succeed.
    ///
    /// Send the payment's id as the idempotency key. The key protects against a call that is still in
    /// flight, which a look-up may not show yet. Only a provider that prepares a charge in one request
    /// and confirms it in another needs `prepared`.
    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError>;

    /// Returns the payment's charge in its current state, or `None` if the provider has no charge for
    /// the payment. A look-up moves no money.
    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError>;

    /// Returns all the money of a charge, or cancels the charge if it is pending. Returns its new
    /// status.
    ///
    /// However often this is called, and under whatever keys, the provider must not return more
    /// than it took.
    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError>;

    /// Returns a page of the charges that were created since this time, for `payment-service audit`.
    /// `cursor` is the `next` of the previous page. Returns `None` if the provider has no such list.
    async fn list(
        &self,
        _since: OffsetDateTime,
        _cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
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

    /// Returns a warning for the log and for `/health/status` if the provider moves no real money.
    fn warning(&self) -> Option<&'static str> {
        None
    }
}

/// Where a provider with two steps keeps the id of a charge, between preparing and confirming it.
#[async_trait]
pub trait PreparedCharges: Send + Sync {
    /// Commits `charge_id` as the charge of this payment, unless the payment has a charge already.
    /// Returns the id that is stored, which is the only one that the provider may confirm.
    async fn choose(&self, payment_id: Uuid, charge_id: &str) -> Result<String, GatewayError>;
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
    /// Timeout of each HTTP request to the provider.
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
    /// The charge that an earlier call has [prepared](ChargeStatus::Prepared).
    pub prepared_id: Option<String>,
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
pub struct ChargeQuery<'a> {
    /// The `payment_id` of the [`ChargeRequest`].
    pub payment_id: Uuid,
    /// The provider's id of the charge, if the service has stored one.
    pub charge_id: Option<&'a str>,
    /// Set if calls before this instant may have left no record, so that a missing `charge_id` proves
    /// nothing. A provider that can simply search by `payment_id` ignores this field.
    pub unrecorded_until: Option<Instant>,
}

impl<'a> ChargeQuery<'a> {
    /// The query for a payment of which the service has every record.
    pub fn recorded(payment_id: Uuid, charge_id: Option<&'a str>) -> Self {
        Self {
            payment_id,
            charge_id,
            unrecorded_until: None,
        }
    }

    /// Returns true if there may be a charge of which the service has no record at all.
    pub(crate) fn needs_search(&self) -> bool {
        self.charge_id.is_none() && self.unrecorded_until.is_some()
    }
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
    /// several if a prepared charge was never confirmed, or if version 0.1.0 has charged again after a
    /// refund.
    fn furthest(charges: Vec<Self>) -> Option<Self> {
        charges
            .into_iter()
            .max_by_key(|charge| match charge.status {
                ChargeStatus::Prepared => 0,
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
    /// The provider has a record of the charge, but takes no money before a further request.
    Prepared,
    /// The provider waits for the customer or for a bank.
    Pending,
    /// The provider has taken the money.
    Captured,
    /// The charge was declined or cancelled, for this reason. It took no money, and never will.
    Declined(String),
    /// The provider has accepted a refund, and has not completed it.
    RefundPending,
    /// The provider had accepted a refund, but the refund has failed for this reason, for example
    /// because the card is closed. The provider has the money, and the service asks for no other
    /// refund.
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

/// A page of [`Gateway::list`].
#[derive(Debug, Clone)]
pub struct ChargePage {
    /// The charges that this service has made. A page may have none.
    pub charges: Vec<ListedCharge>,
    /// The cursor of the next page; `None` on the last page.
    pub next: Option<String>,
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
    pub(crate) fn in_doubt(reason: impl ToString) -> Self {
        Self::InDoubt {
            reason: reason.to_string(),
            retry_after: None,
        }
    }

    /// The wait that the provider has asked for.
    pub(crate) fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Unavailable { retry_after, .. } | Self::InDoubt { retry_after, .. } => {
                *retry_after
            }
            Self::Rejected(_) => None,
        }
    }

    /// Has the library retry the event. Such a retry does not count towards a dead letter, because the
    /// gateway is at fault and not the event.
    pub(crate) fn retry(self) -> HandlerError {
        if let Some(delay) = self.retry_after() {
            return HandlerError::RetryAfter(delay, self.into());
        }
        match self {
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
