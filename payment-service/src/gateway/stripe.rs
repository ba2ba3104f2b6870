//! Stripe, through its PaymentIntents API: <https://docs.stripe.com/api/payment_intents>.
//!
//! A charge is one PaymentIntent, and takes two calls. The first creates the intent, which moves no
//! money. The service stores its id, and the second call confirms it. Stripe lets an intent succeed
//! only once, so a repeated confirmation is harmless, whatever has become of an idempotency key.
//!
//! docs/gateway.md says which parts have never run against Stripe itself.

use std::time::{Duration, SystemTime};

use async_trait::async_trait;
use reqwest::header::{CONTENT_TYPE, HeaderMap};
use reqwest::{Method, RequestBuilder, StatusCode};
use ring::hmac;
use serde::Deserialize;
use serde::de::DeserializeOwned;
use serde_json::Value;
use service_kit::StartError;
use uuid::Uuid;

use super::client::{API_KEY_SETTING, Client, Response, fetch_page, optional_secret, send};
use super::{
    Charge, ChargeRequest, ChargeStatus, Gateway, GatewayConfig, GatewayError, Known, ListedCharge,
    RefundRequest, URL_SETTING, WebhookError,
};

/// Without it, the account's default version would decide the shape of the responses.
const API_VERSION: &str = "2024-06-20";

/// An intent says `succeeded` even after a refund. Only the refunds of its charge show where the
/// money is.
const WITH_REFUNDS: (&str, &str) = ("expand[]", "latest_charge.refunds");

/// Stripe counts these in other units than ISO 4217, so an amount would be wrong by a factor of
/// 100:
/// <https://docs.stripe.com/currencies#special-cases>.
const OTHER_MINOR_UNITS: [&str; 3] = ["ISK", "MGA", "UGX"];

/// How far Stripe's search can be behind: <https://docs.stripe.com/search#data-freshness>.
const SEARCH_LAG: Duration = Duration::from_hours(1);

/// The difference between Stripe's clock and ours that is tolerated, and so the age of a webhook
/// that is accepted.
const CLOCK_TOLERANCE: Duration = Duration::from_mins(5);

const WEBHOOK_SECRET_SETTING: &str = "GATEWAY_WEBHOOK_SECRET";

pub struct Stripe {
    client: Client,
    webhook_secret: Option<String>,
}

#[async_trait]
impl Gateway for Stripe {
    async fn charge(&self, request: &ChargeRequest) -> Result<Charge, GatewayError> {
        let intent = match &request.charge_id {
            None => self.create(request).await?,
            Some(id) => self.confirm(id).await?,
        };
        intent.to_charge()
    }

    async fn look_up(
        &self,
        payment_id: Uuid,
        known: Known<'_>,
    ) -> Result<Vec<Charge>, GatewayError> {
        let ids = match known {
            Known::Id(id) => vec![id.to_owned()],
            // There may be an intent, but it will never move money. Finding it would take many
            // requests.
            Known::Unconfirmed => Vec::new(),
            Known::Nothing => self.find_ids(payment_id).await?,
        };
        let mut charges = Vec::new();
        for id in ids {
            charges.push(self.retrieve(&id).await?.to_charge()?);
        }
        Ok(charges)
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        let id = &*request.charge_id;
        let intent = self.retrieve(id).await?;
        let response = match intent.to_charge()?.status {
            // A bank is at work, and Stripe cannot stop it. The service asks again, and then
            // refunds.
            ChargeStatus::Pending if intent.status == "processing" => {
                return Ok(ChargeStatus::Pending);
            }
            ChargeStatus::Created | ChargeStatus::Pending => {
                send(self.post(&["payment_intents", id, "cancel"], &[WITH_REFUNDS])?).await?
            }
            ChargeStatus::Captured | ChargeStatus::RefundFailed(_) => {
                // Webhooks about the refund carry its metadata, not that of the intent.
                let form = [
                    ("payment_intent", id),
                    ("metadata[payment_id]", &request.payment_id.to_string()),
                ];
                send(
                    self.post(&["refunds"], &form)?
                        .header("Idempotency-Key", request.key.to_string()),
                )
                .await?
            }
            done => return Ok(done),
        };
        if let Some(error) = ApiError::of(&response) {
            return Err(if error.is_about_request(&response) {
                error.rejected()
            } else {
                error.in_doubt(&response)
            });
        }
        // The response may be a replay, so the intent has the last word.
        parse::<Value>(&response)?;
        Ok(self.retrieve(id).await?.to_charge()?.status)
    }

    async fn list(&self) -> Result<Option<Vec<ListedCharge>>, GatewayError> {
        let mut charges = Vec::new();
        self.scan(&[("expand[]", "data.latest_charge.refunds")], 0, |intent| {
            // The account may have other intents too.
            if let (Some(payment_id), Some(order_id)) = (
                intent.metadata_id("payment_id"),
                intent.metadata_id("order_id"),
            ) {
                let currency = intent.currency.to_uppercase();
                charges.push(ListedCharge {
                    charge: intent.to_charge()?,
                    payment_id,
                    order_id,
                    amount: intent.amount,
                    currency,
                });
            }
            Ok(())
        })
        .await?;
        Ok(Some(charges))
    }

    /// <https://docs.stripe.com/webhooks#verify-manually>
    fn verify_webhook(
        &self,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Option<Uuid>, WebhookError> {
        let key = self
            .webhook_secret()
            .ok()
            .flatten()
            .ok_or(WebhookError::NotConfigured)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, key.as_bytes());
        let header = headers
            .get("Stripe-Signature")
            .and_then(|value| value.to_str().ok())
            .unwrap_or_default();
        let values = |name: &'static str| {
            header
                .split(',')
                .filter_map(move |pair| pair.trim().strip_prefix(name))
        };

        // The signature covers the time, so a replay cannot alter it. While a secret is rolled,
        // there are two.
        let time = values("t=").next().ok_or(WebhookError::InvalidSignature)?;
        let signed = [time.as_bytes(), b".", body].concat();
        let mut signatures = values("v1=").filter_map(|signature| hex::decode(signature).ok());
        if !signatures.any(|signature| hmac::verify(&key, &signed, &signature).is_ok()) {
            return Err(WebhookError::InvalidSignature);
        }
        let time: u64 = time.parse().map_err(|_| WebhookError::InvalidSignature)?;
        if unix_time().abs_diff(time) > CLOCK_TOLERANCE.as_secs() {
            return Err(WebhookError::Expired);
        }

        // Intents, their charges and our refunds all have this field.
        let event: Value = serde_json::from_slice(body).unwrap_or_default();
        Ok(event["data"]["object"]["metadata"]["payment_id"]
            .as_str()
            .and_then(|id| id.parse().ok()))
    }
}

impl Stripe {
    pub fn new(config: &GatewayConfig) -> Result<Self, StartError> {
        let stripe = Self {
            client: Client::new(config)?,
            webhook_secret: config.webhook_secret.clone(),
        };
        if stripe.client.api_key()?.is_none() {
            return Err(StartError::setting(
                API_KEY_SETTING,
                "is required for Stripe",
            ));
        }
        // Under a wrong path every request would get 404, which reads as an unknown payment method.
        if stripe.client.base_url()?.path() != "/" {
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
        let create = self
            .post(&["payment_intents"], &form)?
            .header("Idempotency-Key", request.key.to_string());
        let response = send(create).await?;
        match ApiError::of(&response) {
            // The payment method is the only object that the request refers to.
            Some(_) if response.status == StatusCode::NOT_FOUND => {
                rejected("payment_method_invalid")
            }
            Some(error) if error.is_about_order() => Err(error.rejected()),
            _ => parse(&response),
        }
    }

    /// It has no idempotency key, so that Stripe cannot replay a 500 for a day.
    async fn confirm(&self, id: &str) -> Result<Intent, GatewayError> {
        let response =
            send(self.post(&["payment_intents", id, "confirm"], &[WITH_REFUNDS])?).await?;
        let Some(error) = ApiError::of(&response).filter(|error| error.is_about_request(&response))
        else {
            return parse(&response);
        };
        // A decline is an error here, and so is a second confirmation. The intent says which it
        // was.
        let intent = self.retrieve(id).await?;
        match &*intent.status {
            "requires_confirmation" if error.is_about_order() => Err(error.rejected()),
            "requires_confirmation" => Err(error.in_doubt(&response)),
            _ => Ok(intent),
        }
    }

    async fn retrieve(&self, id: &str) -> Result<Intent, GatewayError> {
        parse(&send(self.request(Method::GET, &["payment_intents", id], &[WITH_REFUNDS])?).await?)
    }

    /// Finds the intents of a payment by their metadata. The search may lack the newest ones, so
    /// the list covers those. Where there is no search, as for accounts in India, the list covers
    /// all that are younger than the order.
    async fn find_ids(&self, payment_id: Uuid) -> Result<Vec<String>, GatewayError> {
        // A payment has the id of its `OrderCreated`, a UUIDv7.
        let ordered_at = payment_id
            .get_timestamp()
            .map_or(0, |time| time.to_unix().0);
        let query = format!("metadata['payment_id']:'{payment_id}'");
        let response = send(self.request(
            Method::GET,
            &["payment_intents", "search"],
            &[("query", &query)],
        )?)
        .await?;
        let (found, since) = match response.status {
            StatusCode::BAD_REQUEST | StatusCode::NOT_FOUND => (Vec::new(), ordered_at),
            _ => (
                parse::<List<Intent>>(&response)?.data,
                ordered_at.max(unix_time() - SEARCH_LAG.as_secs()),
            ),
        };
        let mut ids: Vec<String> = found.iter().map(|intent| intent.id.clone()).collect();
        if found.iter().any(|intent| {
            matches!(
                &*intent.status,
                "succeeded" | "processing" | "requires_action"
            )
        }) {
            return Ok(ids);
        }
        self.scan(
            &[],
            since.saturating_sub(CLOCK_TOLERANCE.as_secs()),
            |intent| {
                if intent.metadata_id("payment_id") == Some(payment_id) && !ids.contains(&intent.id)
                {
                    ids.push(intent.id);
                }
                Ok(())
            },
        )
        .await?;
        Ok(ids)
    }

    /// Visits at least the intents that were created after the Unix time `since`.
    async fn scan(
        &self,
        query: &[(&str, &str)],
        since: u64,
        mut visit: impl FnMut(Intent) -> Result<(), GatewayError> + Send,
    ) -> Result<(), GatewayError> {
        let mut after: Option<String> = None;
        loop {
            let mut query = [query, &[("limit", "100")]].concat();
            query.extend(after.as_deref().map(|id| ("starting_after", id)));
            let request = self.request(Method::GET, &["payment_intents"], &query)?;
            let page: List<Intent> = parse(&fetch_page(request).await?)?;
            let (Some(first), Some(last)) = (page.data.first(), page.data.last()) else {
                return Ok(());
            };
            // Stripe lists the newest first, and localstripe the oldest.
            let is_past = last.created < since && last.created < first.created;
            after = Some(last.id.clone());
            page.data.into_iter().try_for_each(&mut visit)?;
            if is_past || !page.has_more {
                return Ok(());
            }
        }
    }

    fn request(
        &self,
        method: Method,
        path: &[&str],
        query: &[(&str, &str)],
    ) -> Result<RequestBuilder, GatewayError> {
        Ok(self
            .client
            .request(method, &[&["v1"], path].concat(), query)?
            .header("Stripe-Version", API_VERSION))
    }

    fn post(&self, path: &[&str], form: &[(&str, &str)]) -> Result<RequestBuilder, GatewayError> {
        let body = serde_urlencoded::to_string(form).map_err(GatewayError::in_doubt)?;
        Ok(self
            .request(Method::POST, path, &[])?
            .header(CONTENT_TYPE, "application/x-www-form-urlencoded")
            .body(body))
    }
}

fn parse<T: DeserializeOwned>(response: &Response) -> Result<T, GatewayError> {
    match ApiError::of(response) {
        Some(error) => Err(error.in_doubt(response)),
        None => response.json(),
    }
}

fn unix_time() -> u64 {
    SystemTime::UNIX_EPOCH
        .elapsed()
        .unwrap_or_default()
        .as_secs()
}

#[derive(Deserialize)]
struct List<T> {
    data: Vec<T>,
    has_more: bool,
}

#[derive(Deserialize)]
struct Intent {
    id: String,
    status: String,
    amount: i64,
    currency: String,
    created: u64,
    #[serde(default)]
    metadata: Value,
    last_payment_error: Option<ApiError>,
    /// An id, unless the request has expanded it.
    #[serde(default)]
    latest_charge: Value,
}

impl Intent {
    /// <https://docs.stripe.com/payments/paymentintents/lifecycle>
    fn to_charge(&self) -> Result<Charge, GatewayError> {
        let status = match &*self.status {
            "requires_confirmation" => ChargeStatus::Created,
            "requires_action" | "requires_capture" | "processing" => ChargeStatus::Pending,
            "succeeded" => self.status_of_refunds()?,
            // A failed attempt detaches the payment method, and the service attaches no other.
            "requires_payment_method" => ChargeStatus::Declined(
                self.last_payment_error
                    .as_ref()
                    .map_or("declined", ApiError::reason)
                    .to_owned(),
            ),
            "canceled" => ChargeStatus::Declined("cancelled".to_owned()),
            other => {
                return Err(GatewayError::in_doubt(format!(
                    "the intent has the unknown status {other:?}"
                )));
            }
        };
        Ok(Charge {
            id: self.id.clone(),
            status,
        })
    }

    /// A charge that somebody has refunded in part counts as captured.
    fn status_of_refunds(&self) -> Result<ChargeStatus, GatewayError> {
        let refunds = List::<Refund>::deserialize(&self.latest_charge["refunds"])
            .map_err(|_| GatewayError::in_doubt("invalid response: the intent lacks its refunds"))?
            .data;
        let total = |statuses: &[&str]| -> i64 {
            refunds
                .iter()
                .filter(|refund| statuses.contains(&&*refund.status))
                .map(|refund| refund.amount)
                .sum()
        };
        if total(&["succeeded"]) >= self.amount {
            return Ok(ChargeStatus::Refunded);
        }
        if total(&["succeeded", "pending", "requires_action"]) >= self.amount {
            return Ok(ChargeStatus::RefundPending);
        }
        Ok(
            match refunds
                .iter()
                .find(|refund| matches!(&*refund.status, "failed" | "canceled"))
            {
                Some(refund) => ChargeStatus::RefundFailed(
                    refund
                        .failure_reason
                        .clone()
                        .unwrap_or(refund.status.clone()),
                ),
                None => ChargeStatus::Captured,
            },
        )
    }

    fn metadata_id(&self, name: &str) -> Option<Uuid> {
        self.metadata[name].as_str()?.parse().ok()
    }
}

#[derive(Deserialize)]
struct Refund {
    amount: i64,
    status: String,
    failure_reason: Option<String>,
}

/// <https://docs.stripe.com/api/errors>. Its message is never passed on, because it can quote the payment method or the key.
#[derive(Deserialize)]
struct ApiError {
    #[serde(rename = "type")]
    kind: Option<String>,
    code: Option<String>,
    decline_code: Option<String>,
    param: Option<String>,
    message: Option<String>,
}

impl ApiError {
    fn of(response: &Response) -> Option<Self> {
        let body: Value = serde_json::from_slice(&response.body)
            .ok()
            .filter(|_| !response.status.is_success())?;
        Self::deserialize(&body["error"]).ok()
    }

    /// Stripe has understood the request and refuses it, as opposed to our key, a conflict or an
    /// outage.
    fn is_about_request(&self, response: &Response) -> bool {
        matches!(
            response.status,
            StatusCode::BAD_REQUEST | StatusCode::PAYMENT_REQUIRED
        ) && self.kind.as_deref() != Some("idempotency_error")
    }

    /// The customer's input is at fault. Stripe also sends 400 for an account that is not
    /// activated, and that must decline nothing.
    fn is_about_order(&self) -> bool {
        self.kind.as_deref() == Some("card_error")
            || matches!(
                self.param.as_deref(),
                Some("amount" | "currency" | "payment_method")
            )
            || matches!(
                self.code.as_deref(),
                Some("amount_too_small" | "amount_too_large")
            )
            || self.is_used_payment_method()
    }

    /// A payment method without a Stripe customer pays only once. That error has no code, and names
    /// no parameter.
    fn is_used_payment_method(&self) -> bool {
        self.message
            .as_deref()
            .is_some_and(|text| text.contains("PaymentMethod") && text.contains("previously used"))
    }

    fn reason(&self) -> &str {
        if self.is_used_payment_method() {
            return "payment_method_already_used";
        }
        let candidates = [&self.decline_code, &self.code, &self.kind];
        candidates
            .into_iter()
            .find_map(Option::as_deref)
            .unwrap_or("declined")
    }

    fn rejected(&self) -> GatewayError {
        GatewayError::Rejected(self.reason().to_owned())
    }

    fn in_doubt(&self, response: &Response) -> GatewayError {
        GatewayError::in_doubt(format!("{}: {}", response.status, self.reason()))
    }
}
