//! The payment gateway: what payment-service needs from a provider, in the service's own terms. The
//! handlers call only the trait [`Gateway`], and each provider translates those calls into its API.
//!
//! A call to a provider cannot be rolled back, and its response can be lost. You might expect an
//! idempotency key to make a repeated call safe, but a key is not enough. Providers forget a key
//! after hours or days, so a late retry would charge again. Until then they replay their first
//! response, even if that response was a 500 that hides a successful charge. So the service trusts
//! only the provider's current state, and [looks a payment up](Gateway::look_up) before repeating a
//! call.
//!
//! Your own provider needs no change to this crate: see "Add a provider" in docs/gateway.md.

#[expect(
    missing_debug_implementations,
    reason = "the output would have secrets"
)]
pub mod client;
mod config;
pub mod contract;
mod http;
mod instrumented;
mod sandbox;
pub mod stripe;

use std::fmt;
use std::time::{Duration, Instant};

use async_trait::async_trait;
pub use reqwest;
use reqwest::header::HeaderMap;
use serde::{Deserialize, Serialize};
use time::OffsetDateTime;
use uuid::Uuid;

pub use self::config::{GatewayConfig, SANDBOX};
pub use self::http::HttpGateway;
pub use self::instrumented::{GATEWAY_CALLS, Instrumented};
pub use self::sandbox::Sandbox;

/// A bank takes up to three months to decide a dispute, and this allows for twice as long.
pub const MAX_DISPUTE_TIME: Duration = Duration::from_hours(180 * 24);

/// A payment provider.
#[async_trait]
pub trait Gateway: Send + Sync {
    /// Returns each value that selects the provider's account, apart from `PAYMENT_GATEWAY_URL` and
    /// `GATEWAY_API_KEY`, which always count. A merchant account, a user name and a client id do.
    ///
    /// When one of the values changes, the service first checks that the account knows its charges.
    /// If you left the merchant account out, and somebody changed it while a charge is in doubt, the
    /// retry would find no charge, and both accounts would take the money.
    fn account(&self) -> Vec<&str>;

    /// Asks for the money, and returns the resulting charge.
    ///
    /// If the provider declines the card, return a charge with the status `Declined`, and not an
    /// error. Report a decline only when the charge can no longer succeed, because the service then
    /// declines the order for good.
    ///
    /// Send the payment's id as the idempotency key. A look-up may not show a call that is still in
    /// flight, and the key keeps a second call from taking the money again in that case.
    ///
    /// You need `prepared` only if your provider creates a charge in one request and confirms the
    /// charge in another.
    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError>;

    /// Returns the payment's charge in its current state, or `None` if the provider has no charge
    /// for the payment. A look-up moves no money.
    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError>;

    /// Returns all the money of a charge to the customer, or cancels the charge if the charge is
    /// still pending. The result is the new status of the charge, which may be `RefundPending`, or
    /// `Pending` for a cancellation that finishes later.
    ///
    /// The service may call this method several times for one charge, and with different
    /// idempotency keys. The provider must never pay back more than the charge has taken.
    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError>;

    /// Returns one page of the charges that were created since the given time, or `None` if the
    /// provider cannot list its charges. Only `payment-service audit` calls this method. The
    /// provider may add older charges that have changed since then.
    ///
    /// The cursor is `None` for the first page, and the `next` of the previous page after that.
    async fn list(
        &self,
        _since: OffsetDateTime,
        _cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
        Ok(None)
    }

    /// Returns true if a charge moves no money before [`PreparedCharges`] has stored its id.
    fn prepares_charges(&self) -> bool {
        false
    }

    /// Verifies that a webhook comes from the provider. Returns one notification for each payment
    /// that the webhook names. By default, every webhook is refused.
    fn verify_webhook(
        &self,
        _headers: &HeaderMap,
        _body: &[u8],
    ) -> Result<Vec<Notification>, WebhookError> {
        Err(WebhookError::NotConfigured)
    }

    /// Returns a warning for the log and for `/health/status` if the provider moves no real money.
    fn warning(&self) -> Option<&'static str> {
        None
    }
}

/// Stores the id of a charge for a provider that charges in two requests.
///
/// The first request *prepares* the charge, which moves no money, and the second request confirms
/// the charge. Because the id is committed in between, the service knows the id of every charge
/// that may have taken money.
#[async_trait]
pub trait PreparedCharges: Send + Sync {
    /// Commits `charge_id` as the charge of this payment, unless the payment has a charge already.
    /// Returns the stored id, and you must confirm only the charge with that id.
    ///
    /// For example, if two instances prepare `pi_1` and `pi_2` for one payment and `pi_1` is stored
    /// first, both instances get `pi_1` back. Nobody confirms `pi_2`, so the customer pays once.
    async fn choose(&self, payment_id: Uuid, charge_id: &str) -> Result<String, GatewayError>;
}

/// A request for the money of an order.
#[derive(Debug, Clone)]
pub struct ChargeRequest {
    /// The id of the payment. A later look-up must be able to find the charge by this id.
    pub payment_id: Uuid,
    /// The order that the money pays for.
    pub order_id: Uuid,
    /// The customer's id in order-service. This is not the provider's id of the customer.
    pub customer_id: Option<Uuid>,
    /// The card or account to charge, if the order names one.
    pub payment_method: Option<PaymentMethod>,
    /// The amount in the currency's minor units, as ISO 4217 defines them: 12500 in EUR is 125
    /// euros.
    pub amount: i64,
    /// The currency's ISO 4217 code, such as `EUR`.
    pub currency: String,
    /// The id of a charge that an earlier call has [prepared](ChargeStatus::Prepared). If this id
    /// is set, confirm that charge instead of creating another.
    pub prepared_id: Option<String>,
}

/// The provider's token for a card or an account. The `Debug` output hides the token, so that no
/// log contains it.
#[derive(Clone, Serialize, Deserialize)]
pub struct PaymentMethod(pub String);

impl fmt::Debug for PaymentMethod {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("PaymentMethod(..)")
    }
}

/// What the service knows about a charge that it wants to look up.
///
/// A provider that can find charges by `payment_id` needs nothing else. The other two fields are
/// for a provider such as Stripe, which can reliably find a charge only by its own id. Such a
/// provider has three cases:
///
/// - `charge_id` is set, so the provider fetches that charge.
/// - Neither field is set. No id was stored, so no charge was confirmed and no money has moved. The
///   provider can answer `None` without sending a request.
/// - Only `unrecorded_until` is set. The stored id may have been lost, so the provider has to
///   search.
#[derive(Debug, Clone, Copy)]
pub struct ChargeQuery<'a> {
    /// The `payment_id` of the [`ChargeRequest`].
    pub payment_id: Uuid,
    /// The provider's id of the charge, if the service has stored one.
    pub charge_id: Option<&'a str>,
    /// Set if calls before this instant may have left no record in the database, as after the
    /// restore of a backup. A missing `charge_id` then does not prove that no money has moved.
    pub unrecorded_until: Option<Instant>,
}

impl<'a> ChargeQuery<'a> {
    /// Returns the query for a payment whose records are complete, so that no search is needed.
    pub fn recorded(payment_id: Uuid, charge_id: Option<&'a str>) -> Self {
        Self {
            payment_id,
            charge_id,
            unrecorded_until: None,
        }
    }
}

/// A request to return the whole amount of a charge to the customer.
#[derive(Debug, Clone)]
pub struct RefundRequest {
    /// The idempotency key to send. A later request for the same refund may have another key.
    pub key: Uuid,
    /// The payment that the charge belongs to.
    pub payment_id: Uuid,
    /// The order of that payment.
    pub order_id: Uuid,
    /// The provider's id of the charge.
    pub charge_id: String,
    /// The amount in the currency's minor units, as ISO 4217 defines them: 12500 in EUR is 125
    /// euros.
    pub amount: i64,
    /// The currency's ISO 4217 code, such as `EUR`.
    pub currency: String,
}

/// A charge as the provider sees it.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Charge {
    /// The provider's id of the charge.
    pub id: String,
    /// The status of the charge when the provider responded.
    pub status: ChargeStatus,
}

impl Charge {
    /// Picks the charge that matters most when a payment has several: the charge that is closest to
    /// holding the customer's money. For example, a captured charge wins over a refunded charge.
    ///
    /// A payment has several charges if a prepared charge was never confirmed.
    pub fn furthest(charges: Vec<Self>) -> Option<Self> {
        charges
            .into_iter()
            .max_by_key(|charge| match charge.status {
                ChargeStatus::Prepared => 0,
                ChargeStatus::Declined(_) => 1,
                ChargeStatus::Refunded => 2,
                ChargeStatus::RefundPending => 3,
                ChargeStatus::Pending => 4,
                ChargeStatus::Captured | ChargeStatus::Disputed | ChargeStatus::RefundFailed(_) => {
                    5
                }
            })
    }
}

/// The status of a charge, which says where the customer's money is.
#[derive(Debug, Clone, PartialEq, Eq)]
pub enum ChargeStatus {
    /// The provider has created the charge, but takes no money until a further request confirms the
    /// charge.
    Prepared,
    /// The outcome is open, because the provider is waiting for the customer or for a bank.
    Pending,
    /// The provider has taken the money.
    Captured,
    /// The provider has taken the money, and the customer has asked their bank to get it back. No
    /// refund is possible until the bank has decided. The charge is then `Captured` again if the shop
    /// wins, and `Refunded` if it loses.
    Disputed,
    /// The charge was declined or cancelled for the given reason, such as `insufficient_funds`. The
    /// charge has taken no money, and never will.
    Declined(String),
    /// The provider has accepted a refund, but the money has not reached the customer yet.
    RefundPending,
    /// The provider accepted a refund, but the refund then failed for the given reason, for example
    /// because the card is closed. The provider still has the money. The service does not ask for
    /// another refund, because that refund would fail in the same way.
    RefundFailed(String),
    /// The customer has all the money again, through a refund or through a dispute.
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
    /// The charges on this page that this service has made. The list can be empty even if more
    /// pages follow, because the account may also have the charges of other applications.
    pub charges: Vec<ListedCharge>,
    /// The cursor of the next page, or `None` on the last page.
    pub next: Option<String>,
}

/// An entry of [`Gateway::list`].
#[derive(Debug, Clone)]
pub struct ListedCharge {
    /// The id and the status of the charge.
    pub charge: Charge,
    /// The `payment_id` of the [`ChargeRequest`] that has made the charge.
    pub payment_id: Uuid,
    /// The `order_id` of the same [`ChargeRequest`].
    pub order_id: Uuid,
    /// The amount in the currency's minor units, as ISO 4217 defines them: 12500 in EUR is 125
    /// euros.
    pub amount: i64,
    /// The currency's ISO 4217 code, such as `EUR`.
    pub currency: String,
    /// How much more than `amount` the customer has got back, through a refund and a lost dispute
    /// together. 0 if the provider does not tell.
    pub overpaid: i64,
}

/// Why a call to the provider has no result. The variant tells the service whether the request may
/// have had an effect, so choose `InDoubt` whenever you are not sure.
///
/// The texts are logged and stored, so they must contain no secret and no payment method.
#[derive(Debug, thiserror::Error, PartialEq, Eq)]
pub enum GatewayError {
    /// The provider refuses this particular request, for example because of its amount. An earlier
    /// request for the same payment may still have succeeded.
    #[error("the gateway rejected the request: {0}")]
    Rejected(String),
    /// The request has certainly had no effect, because there was no connection or because a rate
    /// limit turned the request away.
    #[error("the gateway is unavailable: {reason}")]
    Unavailable {
        /// What went wrong, in words for an operator.
        reason: String,
        /// How long the provider asks the service to wait, as in a `Retry-After` header.
        retry_after: Option<Duration>,
    },
    /// The provider does not accept the API key, so the request has certainly had no effect.
    #[error("the gateway responds with 401, so check GATEWAY_API_KEY")]
    WrongKey,
    /// The request may have had an effect. This variant covers every other failure, such as a
    /// timeout, a 500, or a mistake on our side such as a wrong path.
    #[error("the gateway call failed: {reason}")]
    InDoubt {
        /// What went wrong, in words for an operator.
        reason: String,
        /// How long the provider asks the service to wait, as in a `Retry-After` header.
        retry_after: Option<Duration>,
    },
}

impl GatewayError {
    /// Returns [`InDoubt`](Self::InDoubt), without a time to wait.
    pub fn in_doubt(reason: impl ToString) -> Self {
        Self::InDoubt {
            reason: reason.to_string(),
            retry_after: None,
        }
    }

    /// Returns how long the provider has asked the service to wait, if it has asked.
    pub fn retry_after(&self) -> Option<Duration> {
        match self {
            Self::Unavailable { retry_after, .. } | Self::InDoubt { retry_after, .. } => {
                *retry_after
            }
            Self::Rejected(_) | Self::WrongKey => None,
        }
    }
}

/// What a verified webhook says about one payment, which need not be a payment of this service.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub struct Notification {
    /// How the webhook names its payment.
    pub subject: Subject,
    /// What the webhook is about. The service uses this only to skip a needless look-up.
    pub topic: Topic,
}

/// How a webhook names its payment.
#[derive(Debug, Clone, PartialEq, Eq, Hash)]
pub enum Subject {
    /// The `payment_id` of the [`ChargeRequest`] or the [`RefundRequest`].
    Payment(Uuid),
    /// The provider's id of the charge. A dispute, or a refund from the provider's dashboard, comes
    /// from no request of ours, and so has no `payment_id`.
    Charge(String),
}

/// What a webhook says has happened to the customer's money.
#[derive(Debug, Clone, Copy, PartialEq, Eq, Hash)]
pub enum Topic {
    /// The provider has taken the money.
    Captured,
    /// A refund has begun or is complete.
    Refund,
    /// A refund has failed, so the provider has the money again.
    RefundFailed,
    /// A dispute has begun, changed or ended.
    Dispute,
    /// No money has moved. For example, the charge was created or declined.
    Other,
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
    /// The signature is valid but too old, so somebody may be replaying a recorded webhook.
    #[error("the signature has expired")]
    Expired,
    /// The signature is valid, but the body does not have the form that the provider documents.
    #[error("the body cannot be read")]
    Unreadable,
    /// The signature is valid, but the event has only the id of its object, which does not lead to a
    /// payment.
    #[error("this is a thin event, and the service needs snapshot events")]
    Thin,
}
