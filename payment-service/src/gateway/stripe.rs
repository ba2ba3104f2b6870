//! Stripe, through its PaymentIntents API: <https://docs.stripe.com/api/payment_intents>.
//!
//! A charge is one PaymentIntent, and takes two requests. The first request creates the intent, which
//! moves no money. The adapter has the service store the intent's id, and the second request confirms
//! the intent. Stripe lets an intent succeed only once, so a repeated confirmation is harmless,
//! whatever has become of an idempotency key.
//!
//! docs/gateway.md says which parts have never run against Stripe itself.

mod api;
mod objects;
mod search;
mod webhook;

use async_trait::async_trait;
use reqwest::StatusCode;
use reqwest::header::HeaderMap;
use serde_json::Value;
use service_kit::StartError;
use time::OffsetDateTime;
use uuid::Uuid;

use self::api::{Api, parse};
use self::objects::{ApiError, Intent};
use self::search::IntentSearch;
use super::client::{API_KEY_SETTING, Client, Response, optional_secret, send};
use super::{
    Charge, ChargePage, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayConfig,
    GatewayError, ListedCharge, PreparedCharges, RefundRequest, URL_SETTING, WebhookError,
};

/// An intent says `succeeded` even after a refund. Only the refunds of its charge show where the
/// money is.
const WITH_REFUNDS: (&str, &str) = ("expand[]", "latest_charge.refunds");

/// Stripe counts these in other units than ISO 4217, so an amount would be wrong by a factor of
/// 100:
/// <https://docs.stripe.com/currencies#special-cases>.
const OTHER_MINOR_UNITS: [&str; 3] = ["ISK", "MGA", "UGX"];

const WEBHOOK_SECRET_SETTING: &str = "GATEWAY_WEBHOOK_SECRET";

pub struct Stripe {
    api: Api,
    search: IntentSearch,
    webhook_secret: Option<String>,
}

#[async_trait]
impl Gateway for Stripe {
    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        let id = match &request.prepared_id {
            Some(id) => id.clone(),
            None => self.create(request).await?.id,
        };
        // Two instances may have created one intent each. Both confirm the one that is stored first.
        let id = prepared.choose(request.payment_id, &id).await?;
        self.confirm(&id).await
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        let ids = match (query.charge_id, query.unrecorded_until) {
            (Some(id), _) => vec![id.to_owned()],
            (None, Some(until)) => self.search.find(&self.api, query.payment_id, until).await?,
            // An earlier call may have created an intent. But no id is stored, so nobody has
            // confirmed that intent, and nobody will.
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
        let intent = match intent.to_charge()?.status {
            // A bank is at work, and Stripe cannot stop it. The service asks again, and then refunds.
            ChargeStatus::Pending if intent.status == "processing" => intent,
            ChargeStatus::Prepared | ChargeStatus::Pending => self.cancel(&intent.id).await?,
            ChargeStatus::Captured => self.create_refund(request).await?,
            // Also after a failed refund: another refund to the same card would fail too.
            _ => intent,
        };
        Ok(intent.to_charge()?.status)
    }

    async fn list(
        &self,
        since: OffsetDateTime,
        cursor: Option<&str>,
    ) -> Result<Option<ChargePage>, GatewayError> {
        let since = since.unix_timestamp().try_into().unwrap_or(0);
        let with_refunds = [("expand[]", "data.latest_charge.refunds")];
        let page = self.api.list_intents(&with_refunds, cursor).await?;
        let mut charges = Vec::new();
        for intent in page.intents.iter().filter(|intent| intent.created >= since) {
            // The account may also have intents that are not ours.
            if let Some(payment_id) = intent.metadata_id("payment_id")
                && let Some(order_id) = intent.metadata_id("order_id")
            {
                charges.push(ListedCharge {
                    charge: intent.to_charge()?,
                    payment_id,
                    order_id,
                    amount: intent.amount,
                    currency: intent.currency.to_uppercase(),
                });
            }
        }
        let next = page.next.filter(|_| page.complete_after >= since);
        Ok(Some(ChargePage { charges, next }))
    }

    fn verify_webhook(
        &self,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Option<Uuid>, WebhookError> {
        let secret = self.webhook_secret().ok().flatten();
        webhook::verify(&secret.ok_or(WebhookError::NotConfigured)?, headers, body)
    }

    fn warning(&self) -> Option<&'static str> {
        let key = self.api.client.api_key().ok()??;
        (key.starts_with("sk_test_") || key.starts_with("rk_test_")).then_some(
            "GATEWAY_API_KEY is a test key of Stripe: it moves no money, and declines every real card",
        )
    }
}

impl Stripe {
    pub fn new(config: &GatewayConfig) -> Result<Self, StartError> {
        let stripe = Self {
            api: Api {
                client: Client::new(config)?,
            },
            search: IntentSearch::default(),
            webhook_secret: config.webhook_secret.clone(),
        };
        if stripe.api.client.api_key()?.is_none() {
            return Err(StartError::setting(
                API_KEY_SETTING,
                "is required for Stripe",
            ));
        }
        // Under a wrong path every request would get 404, which reads as an unknown payment method.
        if stripe.api.client.base_url()?.path() != "/" {
            return Err(StartError::setting(
                URL_SETTING,
                "must have no path, as in stripe+https://api.stripe.com",
            ));
        }
        stripe.webhook_secret()?;
        Ok(stripe)
    }

    fn webhook_secret(&self) -> Result<Option<String>, StartError> {
        optional_secret(WEBHOOK_SECRET_SETTING, self.webhook_secret.as_deref())
    }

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
            // Other types redirect the customer, and would need a return URL.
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
        // Stripe replays the first response to a key for a day, even an error. A create moves no
        // money, so after such an error the adapter simply takes another key. The first two keys
        // follow from the payment, so that a repeated call usually gets the same intent.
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
        match ApiError::of(&response) {
            // The payment method is the only object that the request refers to.
            Some(_) if response.status == StatusCode::NOT_FOUND => {
                rejected("payment_method_invalid")
            }
            Some(error) if error.is_about_order() => Err(error.rejected()),
            _ => parse(&response),
        }
    }

    /// The request has no idempotency key, so that Stripe cannot replay a 500 for a day.
    async fn confirm(&self, id: &str) -> Result<Charge, GatewayError> {
        let path = ["payment_intents", id, "confirm"];
        let response = send(self.api.post(&path, &[WITH_REFUNDS])?).await?;
        let Some(error) = ApiError::of(&response).filter(|error| error.is_about_request(&response))
        else {
            return self.conclude(parse(&response)?).await;
        };
        // A decline is an error here, and so is a second confirmation. The intent says which it was.
        let intent = self.retrieve(id).await?;
        match &*intent.status {
            "requires_confirmation" if error.is_about_order() => {
                self.decline(id, error.reason()).await
            }
            "requires_confirmation" => Err(error.in_doubt(&response)),
            _ => self.conclude(intent).await,
        }
    }

    /// Returns the charge that the intent stands for. An intent whose payment has failed is declined.
    async fn conclude(&self, intent: Intent) -> Result<Charge, GatewayError> {
        if intent.status != "requires_payment_method" {
            return intent.to_charge();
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
        let mut charge = self.cancel(id).await?.to_charge()?;
        if let ChargeStatus::Declined(own_reason) = &mut charge.status {
            reason.clone_into(own_reason);
        }
        Ok(charge)
    }

    /// Returns the intent as it is afterwards: cancelled, or too far along to be cancelled.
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

    /// Returns the intent as it is afterwards.
    async fn create_refund(&self, request: &RefundRequest) -> Result<Intent, GatewayError> {
        // Webhooks about the refund carry its metadata, and not that of the intent.
        let form = [
            ("payment_intent", &*request.charge_id),
            ("metadata[payment_id]", &request.payment_id.to_string()),
        ];
        let create = self.api.post(&["refunds"], &form)?;
        let response = send(create.header("Idempotency-Key", request.key.to_string())).await?;
        if let Some(error) =
            ApiError::of(&response).filter(|error| error.is_about_request(&response))
        {
            return Err(error.rejected());
        }
        // The response may be a replay, so the intent has the last word.
        parse::<Value>(&response)?;
        self.retrieve(&request.charge_id).await
    }

    async fn retrieve(&self, id: &str) -> Result<Intent, GatewayError> {
        parse(&self.fetch(id).await?)
    }

    async fn fetch(&self, id: &str) -> Result<Response, GatewayError> {
        send(self.api.get(&["payment_intents", id], &[WITH_REFUNDS])?).await
    }
}

/// Returns true for an error that Stripe stores under its idempotency key, and that the order has not
/// caused.
fn may_be_replayed_fault(response: &Response) -> bool {
    let is_about_order = ApiError::of(response).is_some_and(|error| error.is_about_order());
    response.status.is_server_error()
        || (response.status == StatusCode::BAD_REQUEST && !is_about_order)
}
