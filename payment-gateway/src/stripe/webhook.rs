//! Verifies Stripe's webhooks: <https://docs.stripe.com/webhooks#verify-manually>.

use aws_lc_rs::hmac;
use reqwest::header::HeaderMap;
use serde_json::Value;
use subtle::ConstantTimeEq;

use super::api::{CLOCK_TOLERANCE, unix_time};
use crate::{Notification, Subject, Topic, WebhookError};

/// Checks the signature and the age of a webhook. An event of Stripe names at most one payment.
///
/// The header `Stripe-Signature` has the form `t=TIME,v1=SIGNATURE`, where the signature is an HMAC
/// of the time and the body.
pub fn verify(
    secret: &str,
    headers: &HeaderMap,
    body: &[u8],
) -> Result<Vec<Notification>, WebhookError> {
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

    let event: Value = serde_json::from_slice(body).unwrap_or_default();
    if event["object"] == "v2.core.event" {
        return Err(WebhookError::Thin);
    }
    Ok(Vec::from_iter(to_notification(&event)))
}

fn to_notification(event: &Value) -> Option<Notification> {
    // Our intents, their charges and our refunds have the payment's id in their metadata. A dispute
    // and a refund from the dashboard only name their intent.
    let object = &event["data"]["object"];
    let payment_id = object["metadata"]["payment_id"]
        .as_str()
        .and_then(|id| id.parse().ok());
    let subject = match payment_id {
        Some(payment_id) => Subject::Payment(payment_id),
        None => Subject::Charge(object["payment_intent"].as_str()?.to_owned()),
    };
    let topic = topic_of(
        event["type"].as_str().unwrap_or_default(),
        object["status"].as_str().unwrap_or_default(),
    );
    Some(Notification { subject, topic })
}

/// `status` is that of the event's object: <https://docs.stripe.com/api/events/types>.
fn topic_of(event_type: &str, status: &str) -> Topic {
    match (event_type, status) {
        ("payment_intent.succeeded" | "charge.succeeded" | "charge.captured", _) => Topic::Captured,
        ("refund.failed", _)
        | ("refund.updated" | "charge.refund.updated", "failed" | "canceled") => {
            Topic::RefundFailed
        }
        ("charge.refunded" | "charge.refund.updated" | "refund.created" | "refund.updated", _) => {
            Topic::Refund
        }
        _ if event_type.starts_with("charge.dispute.") => Topic::Dispute,
        _ => Topic::Other,
    }
}

#[test]
fn each_type_of_event_has_its_topic() {
    for (topic, event_types) in [
        (Topic::Captured, "charge.succeeded payment_intent.succeeded"),
        (
            Topic::Refund,
            "refund.created refund.updated charge.refunded",
        ),
        (Topic::RefundFailed, "refund.failed"),
        (
            Topic::Dispute,
            "charge.dispute.created charge.dispute.closed",
        ),
        (
            Topic::Other,
            "charge.updated charge.failed payment_intent.created",
        ),
        (
            Topic::Other,
            "payment_intent.payment_failed payment_intent.canceled",
        ),
    ] {
        for event_type in event_types.split(' ') {
            let object = serde_json::json!({"payment_intent": "pi_1", "metadata": {}});
            let event = serde_json::json!({"type": event_type, "data": {"object": object}});
            let subject = Subject::Charge("pi_1".to_owned());
            assert_eq!(
                to_notification(&event),
                Some(Notification { subject, topic }),
                "{event_type}"
            );
        }
    }
}
