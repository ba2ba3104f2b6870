//! payment-service with a provider that has a merchant account, and that names several payments in
//! one webhook. It charges through the HTTP protocol, so that the tests can run it on their mock.

use std::process::ExitCode;

use async_trait::async_trait;
use aws_lc_rs::hmac;
use payment_gateway::reqwest::header::HeaderMap;
use payment_gateway::{
    Charge, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayConfig, GatewayError,
    HttpGateway, Notification, PreparedCharges, RefundRequest, Subject, Topic, WebhookError,
};
use service_kit::StartError;

fn main() -> ExitCode {
    payment_service::run_with(|config| Ok(Box::new(Acme::new(config)?)))
}

struct Acme {
    api: HttpGateway,
    config: GatewayConfig,
    merchant: String,
}

impl Acme {
    fn new(config: &GatewayConfig) -> Result<Self, StartError> {
        let merchant = config.own_setting("MERCHANT_ACCOUNT")?;
        config.read_webhook_secret()?; // a wrong path is to stop the start
        let mut config = config.clone();
        config.url = format!("{}/{merchant}", config.url);
        let api = HttpGateway::new(&config)?;
        Ok(Self {
            api,
            config,
            merchant,
        })
    }
}

/// An entry of a webhook's body, which is a list.
#[derive(serde::Deserialize)]
struct Entry {
    /// Missing in an event such as a payout.
    charge_id: Option<String>,
    event: String,
}

#[async_trait]
impl Gateway for Acme {
    fn account(&self) -> Vec<&str> {
        vec![&self.merchant]
    }

    async fn charge(
        &self,
        request: &ChargeRequest,
        prepared: &dyn PreparedCharges,
    ) -> Result<Charge, GatewayError> {
        self.api.charge(request, prepared).await
    }

    async fn look_up(&self, query: &ChargeQuery<'_>) -> Result<Option<Charge>, GatewayError> {
        self.api.look_up(query).await
    }

    async fn refund(&self, request: &RefundRequest) -> Result<ChargeStatus, GatewayError> {
        self.api.refund(request).await
    }

    fn verify_webhook(
        &self,
        headers: &HeaderMap,
        body: &[u8],
    ) -> Result<Vec<Notification>, WebhookError> {
        let secret = self.config.read_webhook_secret().ok().flatten();
        let secret = secret.ok_or(WebhookError::NotConfigured)?;
        let key = hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes());
        let signature = headers.get("signature").and_then(|it| hex::decode(it).ok());
        hmac::verify(&key, body, &signature.unwrap_or_default())
            .map_err(|_| WebhookError::InvalidSignature)?;

        let entries: Vec<Entry> =
            serde_json::from_slice(body).map_err(|_| WebhookError::Unreadable)?;
        let notifications = entries.into_iter().filter_map(|entry| {
            let subject = Subject::Charge(entry.charge_id?);
            let topic = match &*entry.event {
                "capture" => Topic::Captured,
                "refund" => Topic::Refund,
                "refund_failed" => Topic::RefundFailed,
                "chargeback" => Topic::Dispute,
                _ => Topic::Other,
            };
            Some(Notification { subject, topic })
        });
        Ok(notifications.collect())
    }
}
