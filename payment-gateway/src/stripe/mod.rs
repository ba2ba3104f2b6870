//! Stripe, through its PaymentIntents API: <https://docs.stripe.com/api/payment_intents>.
//!
//! Stripe's object for a charge is the *PaymentIntent*. In this module and its submodules, "intent"
//! always means a PaymentIntent, and not the service's charge intent. A charge takes three steps:
//!
//! 1. A first request creates the intent, which moves no money.
//! 2. The service commits the intent's id.
//! 3. A second request confirms the intent, which takes the money.
//!
//! Stripe lets an intent succeed only once. So a retry can confirm the stored intent again without
//! charging twice, even if Stripe has forgotten every idempotency key by then.
//!
//! We do not use async-stripe, because the service must know how a request has failed: a refused
//! connection has had no effect, whereas a lost response may hide a charge. Version 1.0.0-rc.10
//! turns both into the same kind of error, and does not pass `Retry-After` on. It also has 240,000
//! lines of generated types, and the service makes only seven kinds of request. If you need much
//! more of Stripe's API, such as subscriptions, use async-stripe for that part.
//!
//! docs/stripe.md says which parts have never run against Stripe itself.

mod api;
mod objects;
mod search;
mod status;
mod webhook;

use std::collections::BTreeSet;
use std::io;

use async_trait::async_trait;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use serde_json::Value;
use time::OffsetDateTime;
use uuid::Uuid;

use self::api::{Api, parse};
use self::objects::{ApiError, Dispute, Intent};
use self::search::IntentSearch;
use self::status::{to_charge, to_charge_and_overpaid};
use super::client::{Client, Response, send};
use super::config::{API_KEY_SETTING, URL_SETTING, invalid};
use super::{
    Charge, ChargePage, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayConfig,
    GatewayError, ListedCharge, MAX_DISPUTE_TIME, Notification, PreparedCharges, RefundRequest,
    WebhookError,
};

/// Asks Stripe to include the refunds in its response. An intent keeps the status `succeeded` even
/// after a refund, so only the refunds show where the money is.
const WITH_REFUNDS: (&str, &str) = ("expand[]", "latest_charge.refunds");

/// The currencies that the service refuses. Stripe counts them in other minor units than ISO 4217
/// does, so an amount would be wrong by a factor of 100:
/// <https://docs.stripe.com/currencies#special-cases>.
const OTHER_MINOR_UNITS: [&str; 3] = ["ISK", "MGA", "UGX"];

/// Begins a cursor of `list` that names the old intents with a lost dispute which are still to be read.
const LOST_INTENTS: &str = "lost:";

/// An account at Stripe.
#[expect(
    missing_debug_implementations,
    reason = "the output would have secrets"
)]
pub struct Stripe {
    api: Api,
    search: IntentSearch,
    config: GatewayConfig,
}

#[async_trait]
impl Gateway for Stripe {
    fn account(&self) -> Vec<&str> {
        Vec::new()
    }

    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        let id = match &request.prepared_id {
            Some(id) => id.clone(),
            None => self.create(request).await?.id,
        };
        // Two instances may each have created an intent for this payment. `choose` gives both of
        // them the id that was stored first, so only one intent is ever confirmed.
        let id = prepared.choose(request.payment_id, &id).await?;
        self.confirm(&id).await
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        let ids = match (query.charge_id, query.unrecorded_until) {
            (Some(id), _) => vec![id.to_owned()],
            (None, Some(until)) => self.search.find(&self.api, query.payment_id, until).await?,
            // This case needs no request. An earlier call may have created an intent, but an intent
            // is confirmed only after its id is stored. No id is stored, so no money has moved.
            (None, None) => Vec::new(),
        };
        let mut charges = Vec::new();
        for id in ids {
            let response = self.fetch(&id).await?;
            if response.status != StatusCode::NOT_FOUND {
                charges.push(self.conclude(parse(&response)?).await?);
            }
        }
        Ok(Charge::furthest(charges))
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        let intent = self.retrieve(&request.charge_id).await?;
        let intent = match to_charge(&self.api, &intent).await?.status {
            // A bank is processing the charge, and Stripe cannot cancel the charge at this stage.
            // The service asks again later, and refunds the charge if it has succeeded by then.
            ChargeStatus::Pending if intent.status == "processing" => intent,
            ChargeStatus::Prepared | ChargeStatus::Pending => self.cancel(&intent.id).await?,
            ChargeStatus::Captured => self.create_refund(request).await?,
            // In the other cases there is nothing to request. That includes an open dispute, and a
            // failed refund, because another refund to the same card would fail too.
            _ => intent,
        };
        Ok(to_charge(&self.api, &intent).await?.status)
    }

    async fn list(
        &self,
        since: OffsetDateTime,
        cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
        let since = since.unix_timestamp().try_into().unwrap_or(0);
        let (intents, next) = match cursor.and_then(|cursor| cursor.strip_prefix(LOST_INTENTS)) {
            None => self.list_new_intents(since, cursor).await?,
            Some(ids) => self.list_lost_intent(since, ids).await?,
        };
        let mut charges = Vec::new();
        for intent in intents {
            // Other applications may use the same account. Our intents have both ids in their
            // metadata.
            if let Some(payment_id) = intent.metadata_id("payment_id")
                && let Some(order_id) = intent.metadata_id("order_id")
            {
                let (charge, overpaid) = to_charge_and_overpaid(&self.api, &intent).await?;
                charges.push(ListedCharge {
                    charge,
                    overpaid,
                    payment_id,
                    order_id,
                    amount: intent.amount,
                    currency: intent.currency.to_uppercase(),
                });
            }
        }
        Ok(Some(ChargePage { charges, next }))
    }

    fn prepares_charges(&self) -> bool {
        true
    }

    fn verify_webhook(
        &self,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Vec<Notification>, WebhookError> {
        let secret = self.config.read_webhook_secret().ok().flatten();
        webhook::verify(&secret.ok_or(WebhookError::NotConfigured)?, headers, body)
    }

    fn warning(&self) -> Option<&'static str> {
        let key = self.api.client.api_key.as_ref()?;
        (key.starts_with("sk_test_") || key.starts_with("rk_test_")).then_some(
            "GATEWAY_API_KEY is a test key of Stripe: it moves no money, and declines every real card",
        )
    }
}

impl Stripe {
    /// Sends no request. Fails if the API key is missing, or if a setting is malformed.
    pub fn new(config: &GatewayConfig) -> io::Result<Self> {
        let stripe = Self {
            api: Api {
                client: Client::new(config)?,
            },
            search: IntentSearch::default(),
            config: config.clone(),
        };
        if stripe.api.client.api_key.is_none() {
            return Err(invalid(API_KEY_SETTING, "is required for Stripe"));
        }
        // With a wrong path, every request would get 404. `create` takes a 404 to mean an unknown
        // payment method, so the service would decline every order.
        if stripe.api.client.url.path() != "/" {
            return Err(invalid(
                URL_SETTING,
                "must have no path, as in stripe+https://api.stripe.com",
            ));
        }
        config.read_webhook_secret()?;
        Ok(stripe)
    }

    /// Creates the intent for a payment, without confirming the intent.
    async fn create(&self, request: &ChargeRequest) -> Result<Intent, GatewayError> {
        let rejected = |reason: &str| Err(GatewayError::Rejected(reason.to_owned()));
        let Some(method) = &request.payment_method else {
            return rejected("payment_method_missing");
        };
        if !method.0.starts_with("pm_") {
            return rejected("payment_method_invalid");
        }
        if OTHER_MINOR_UNITS.contains(&&*request.currency) {
            return rejected("currency_not_supported");
        }
        let form = [
            ("amount", &*request.amount.to_string()),
            ("currency", &request.currency.to_lowercase()),
            ("payment_method", &method.0),
            // Only cards are allowed, because other types of payment method redirect the customer
            // and would need a return URL.
            ("payment_method_types[]", "card"),
            ("metadata[payment_id]", &request.payment_id.to_string()),
            ("metadata[order_id]", &request.order_id.to_string()),
            (
                "metadata[customer_id]",
                &request
                    .customer_id
                    .map(|id| id.to_string())
                    .unwrap_or_default(),
            ),
        ];
        // Stripe replays its first response to a key for a day, even an error, so one 500 could
        // block the order for that long. Creating an intent moves no money, so after such an error
        // it is safe to try another key. The first two keys are derived from the payment's id, so
        // that a repeated call usually gets the same intent. The third key is random.
        let send_with = async |key: Uuid| {
            let create = self.api.post(&["payment_intents"], &form)?;
            send(create.header("Idempotency-Key", key.to_string())).await
        };
        let mut response = send_with(request.payment_id).await?;
        for key in [Uuid::new_v5(&request.payment_id, b"create"), Uuid::new_v4()] {
            if may_be_replayed_fault(&response) {
                response = send_with(key).await?;
            }
        }
        let error = ApiError::of(&response);
        let reason = match &error {
            // A 404 must be about the payment method, because the request refers to no other
            // object.
            Some(_) if response.status == StatusCode::NOT_FOUND => "payment_method_invalid",
            Some(error) if error.is_about_order() => error.reason(),
            _ => return parse(&response),
        };
        response.log_refusal();
        rejected(reason)
    }

    /// Confirms the intent, which takes the money. The request needs no idempotency key, because an
    /// intent succeeds only once. A key would even do harm, because Stripe could then replay a 500
    /// for a day.
    async fn confirm(&self, id: &str) -> Result<Charge, GatewayError> {
        let path = ["payment_intents", id, "confirm"];
        let response = send(self.api.post(&path, &[WITH_REFUNDS])?).await?;
        let Some(error) = ApiError::of(&response).filter(|error| error.is_about_request(&response))
        else {
            return self.conclude(parse(&response)?).await;
        };
        response.log_refusal();
        // Stripe responds with an error both when the card is declined and when the intent was
        // confirmed before. The current status of the intent tells the two cases apart.
        let intent = self.retrieve(id).await?;
        match &*intent.status {
            "requires_confirmation" if error.is_about_order() => {
                self.decline(id, error.reason()).await
            }
            "requires_confirmation" => Err(error.in_doubt(&response)),
            _ => self.conclude(intent).await,
        }
    }

    /// Returns the charge that the intent stands for. If the attempt to pay has failed, Stripe
    /// waits for another payment method, so the intent is first cancelled and then reported as
    /// declined.
    async fn conclude(&self, intent: Intent) -> Result<Charge, GatewayError> {
        if intent.status != "requires_payment_method" {
            return to_charge(&self.api, &intent).await;
        }
        self.decline(&intent.id, intent.failure().unwrap_or("declined"))
            .await
    }

    /// Cancels the intent, and only then reports it as declined. Without the cancellation:
    ///
    /// 1. The customer fails 3-D Secure, and the service declines the order.
    /// 2. The customer's page is still open, and pays the same intent with another card.
    /// 3. Stripe has the money of a declined order.
    ///
    /// If the customer is faster than the cancellation, the charge is captured and pays the order.
    async fn decline(&self, id: &str, reason: &str) -> Result<Charge, GatewayError> {
        let mut charge = to_charge(&self.api, &self.cancel(id).await?).await?;
        if let ChargeStatus::Declined(own_reason) = &mut charge.status {
            reason.clone_into(own_reason);
        }
        Ok(charge)
    }

    /// Tries to cancel the intent, and returns the intent in its new state. The intent is then
    /// either cancelled, or was too far along to be cancelled.
    async fn cancel(&self, id: &str) -> Result<Intent, GatewayError> {
        let path = ["payment_intents", id, "cancel"];
        let response = send(self.api.post(&path, &[WITH_REFUNDS])?).await?;
        let Some(error) = ApiError::of(&response).filter(|error| error.is_about_request(&response))
        else {
            return parse(&response);
        };
        let intent = self.retrieve(id).await?;
        match &*intent.status {
            "canceled" | "processing" | "succeeded" => Ok(intent),
            _ => Err(error.in_doubt(&response)),
        }
    }

    /// Asks Stripe to refund the whole intent, and returns the intent in its new state.
    async fn create_refund(&self, request: &RefundRequest) -> Result<Intent, GatewayError> {
        // A refund inherits no metadata from its intent.
        let form = [
            ("payment_intent", &*request.charge_id),
            ("metadata[payment_id]", &request.payment_id.to_string()),
        ];
        let create = self.api.post(&["refunds"], &form)?;
        let response = send(create.header("Idempotency-Key", request.key.to_string())).await?;
        if let Some(error) =
            ApiError::of(&response).filter(|error| error.is_about_request(&response))
        {
            return Err(GatewayError::Rejected(response.describe(error.reason())));
        }
        // The response may be the replay of an old response, so the current status comes from
        // reading the intent again.
        parse::<Value>(&response)?;
        self.retrieve(&request.charge_id).await
    }

    /// Returns a page of the intents that were created since the Unix time `since`, and the next cursor.
    ///
    /// A dispute ends months after its charge, when the audit no longer lists that charge. So the
    /// last page's cursor names the intents whose dispute may have been lost since then.
    async fn list_new_intents(
        &self,
        since: u64,
        cursor: Option<&str>,
    ) -> Result<(Vec<Intent>, Option<String>), GatewayError> {
        let with_refunds = [("expand[]", "data.latest_charge.refunds")];
        let mut page = self.api.list_intents(&with_refunds, cursor).await?;
        page.intents.retain(|intent| intent.created >= since);
        if page.next.is_some() && page.complete_after >= since {
            return Ok((page.intents, page.next));
        }
        let opened_since = since.saturating_sub(MAX_DISPUTE_TIME.as_secs()).to_string();
        let filter = ("created[gte]", &*opened_since);
        // localstripe has no disputes.
        let disputes = self.api.list_if_offered("disputes", filter).await?;
        let lost = disputes.into_iter().flatten().filter(Dispute::is_lost);
        let ids: BTreeSet<String> = lost.filter_map(|dispute| dispute.payment_intent).collect();
        Ok((page.intents, lost_cursor(&Vec::from_iter(ids).join(" "))))
    }

    /// Returns the first intent of `ids`, unless an earlier page has had it, and the next cursor. Each
    /// intent is a page of its own, so that a 429 repeats one request and not all of them.
    async fn list_lost_intent(
        &self,
        since: u64,
        ids: &str,
    ) -> Result<(Vec<Intent>, Option<String>), GatewayError> {
        let (id, rest) = ids.split_once(' ').unwrap_or((ids, ""));
        let mut intents = vec![self.retrieve(id).await?];
        intents.retain(|intent| intent.created < since);
        Ok((intents, lost_cursor(rest)))
    }

    async fn retrieve(&self, id: &str) -> Result<Intent, GatewayError> {
        parse(&self.fetch(id).await?)
    }

    async fn fetch(&self, id: &str) -> Result<Response, GatewayError> {
        send(self.api.get(&["payment_intents", id], &[WITH_REFUNDS])).await
    }
}

fn lost_cursor(ids: &str) -> Option<String> {
    (!ids.is_empty()).then(|| format!("{LOST_INTENTS}{ids}"))
}

/// Returns true if another idempotency key might get a better response. That holds for an error
/// that Stripe stores under the key and replays, unless the order itself has caused the error.
fn may_be_replayed_fault(response: &Response) -> bool {
    let is_about_order = ApiError::of(response).is_some_and(|error| error.is_about_order());
    response.status.is_server_error()
        || (response.status == StatusCode::BAD_REQUEST && !is_about_order)
}

#[test]
fn a_fingerprint_that_an_earlier_release_has_stored_still_matches() {
    let config = GatewayConfig::new("stripe+https://api.stripe.com", Some("sk_test_1"));
    let stored = "194f714666c6f7c5cdb1a8485f14d93ea630d2c20b637bd79f4e40a3be6fb711";
    assert_eq!(config.fingerprint(&Stripe::new(&config).unwrap()), stored);
}
