//! Verifies Stripe's webhooks: <https://docs.stripe.com/webhooks#verify-manually>.

use reqwest::header::HeaderMap;
use ring::hmac;
use serde_json::Value;
use subtle::ConstantTimeEq;
use uuid::Uuid;

use super::api::{CLOCK_TOLERANCE, unix_time};
use crate::gateway::WebhookError;

/// Checks the signature and the age of a webhook. Returns the id of the payment that the webhook is
/// about, or `None` if the webhook names no payment.
///
/// The header `Stripe-Signature` has the form `t=TIME,v1=SIGNATURE`, where the signature is an HMAC
/// of the time and the body.
pub fn verify(
    secret: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Option<Uuid>, WebhookError> {
    let header = headers
        .get("Stripe-Signature")
        .and_then(|value| value.to_str().ok())
        .unwrap_or_default();
    let values = |name: &'static str| {
        header
            .split(',')
            .filter_map(move |pair| pair.trim().strip_prefix(name))
    };
    let time = values("t=").next().ok_or(WebhookError::InvalidSignature)?;

    // The header has two signatures while a secret is being replaced, but an attacker can send
    // thousands. So the body is hashed only once, and each signature is compared with that hash.
    let mut signer = hmac::Context::with_key(&hmac::Key::new(hmac::HMAC_SHA256, secret.as_bytes()));
    for part in [time.as_bytes(), b".", body] {
        signer.update(part);
    }
    let expected = hex::encode(signer.sign());
    if !values("v1=").any(|signature| signature.as_bytes().ct_eq(expected.as_bytes()).into()) {
        return Err(WebhookError::InvalidSignature);
    }

    // The signature covers the time, so somebody who replays the webhook cannot alter the time.
    let time: u64 = time.parse().map_err(|_| WebhookError::InvalidSignature)?;
    if unix_time().abs_diff(time) > CLOCK_TOLERANCE {
        return Err(WebhookError::Expired);
    }

    // Our intents, their charges and our refunds all have the payment's id in their metadata, so
    // the type of the webhook's event does not matter.
    let event: Value = serde_json::from_slice(body).unwrap_or_default();
    Ok(event["data"]["object"]["metadata"]["payment_id"]
        .as_str()
        .and_then(|id| id.parse().ok()))
}
