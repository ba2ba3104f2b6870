//! What every implementation of `Gateway` must do. Add yours here.

use std::assert_matches;
use std::sync::OnceLock;
use std::time::{Duration, Instant};

use async_trait::async_trait;
use e2e_tests::{FakeStripe, MockGateway, Reply, Step, StripeReply};
use payment_service::gateway::{
    self, Charge, ChargeQuery, ChargeRequest, ChargeStatus, Gateway, GatewayConfig, GatewayError,
    PaymentMethod, PreparedCharges, RefundRequest,
};
use test_support::eventually;
use time::OffsetDateTime;
use uuid::Uuid;

use super::stripe::{AUTHENTICATION_CARD, DECLINED_CARD, StripeAccount, VISA};
use crate::support::WAIT_TIMEOUT;

/// An amount and a payment method for each outcome.
struct Inputs<'a> {
    captured: (i64, &'a str),
    declined: (i64, &'a str),
    /// It stays pending for some seconds at least.
    pending: (i64, &'a str),
}

const BY_AMOUNT: Inputs = Inputs {
    captured: (500, "token"),
    declined: (513, "token"),
    pending: (1414, "token"),
};

#[tokio::test]
async fn the_sandbox_meets_the_contract() {
    assert_contract(&config("sandbox", None), BY_AMOUNT).await;
}

#[tokio::test]
async fn the_http_gateway_meets_the_contract() {
    let provider = MockGateway::start(|call| match call.amount() {
        513 => Reply::Declined("insufficient_funds"),
        1414 => Reply::Pending(Duration::from_hours(1)),
        _ => Reply::Done,
    });
    let provider = provider.await;
    assert_contract(&config(provider.url(), None), BY_AMOUNT).await;
}

#[tokio::test]
#[ignore = "needs localstripe"]
async fn stripe_meets_the_contract() {
    let account = StripeAccount::get().await;
    let pending = account.payment_method(AUTHENTICATION_CARD).await;
    let inputs = Inputs {
        captured: (500, VISA),
        declined: (500, DECLINED_CARD),
        pending: (500, &pending),
    };
    assert_contract(&config(&account.gateway_url(), Some(&account.key)), inputs).await;
}

#[tokio::test]
async fn the_fake_stripe_meets_the_contract() {
    let stripe = FakeStripe::start(|call| match (call.step, call.amount) {
        (Step::Confirm, 513) => StripeReply::Declined("insufficient_funds"),
        (Step::Confirm, 1414) => StripeReply::RequiresAction(&[]),
        _ => StripeReply::Done,
    });
    let stripe = stripe.await;
    let [(_, url), (_, key), _] = stripe.settings();
    let inputs = Inputs {
        captured: (500, VISA),
        declined: (513, VISA),
        pending: (1414, VISA),
    };
    assert_contract(&config(url, Some(key)), inputs).await;
}

/// Keeps the first charge that a provider prepares, as the service's charge intent does.
#[derive(Default)]
pub struct FirstCharge(OnceLock<String>);

#[async_trait]
impl PreparedCharges for FirstCharge {
    async fn choose(&self, _: Uuid, charge_id: &str) -> Result<String, GatewayError> {
        Ok(self.0.get_or_init(|| charge_id.to_owned()).clone())
    }
}

/// The query for a payment of which the service may have lost every record.
fn unrecorded(payment_id: Uuid) -> ChargeQuery<'static> {
    ChargeQuery {
        payment_id,
        charge_id: None,
        unrecorded_until: Some(Instant::now()),
    }
}

pub fn config(url: &str, api_key: Option<&str>) -> GatewayConfig {
    let api_key = api_key.map(str::to_owned);
    GatewayConfig {
        url: url.to_owned(),
        api_key,
        webhook_secret: None,
        timeout: Duration::from_secs(30),
    }
}

async fn assert_contract(config: &GatewayConfig, inputs: Inputs<'_>) {
    let gateway = &*gateway::connect(config).unwrap();
    assert_eq!(
        gateway.look_up(&unrecorded(Uuid::now_v7())).await,
        Ok(None),
        "an unknown payment has no charge"
    );

    let mut request = new_request(inputs.captured);
    let prepared = FirstCharge::default();
    let captured = gateway.charge(&request, &prepared).await.unwrap();
    request.prepared_id = prepared.0.get().cloned();
    assert_eq!(captured.status, ChargeStatus::Captured);
    assert_current(gateway, &request, &captured).await;
    assert_eq!(
        gateway.charge(&request, &prepared).await.as_ref(),
        Ok(&captured),
        "a repeat makes no second charge"
    );
    assert_current(gateway, &request, &captured).await;

    // A provider with one step must find a charge whose response was lost.
    if request.prepared_id.is_none() {
        let query = ChargeQuery::recorded(request.payment_id, None);
        assert_eq!(gateway.look_up(&query).await, Ok(Some(captured.clone())));
    }

    let accepted = refund(gateway, &request, &captured.id).await;
    assert_matches!(
        accepted,
        Ok(ChargeStatus::Refunded | ChargeStatus::RefundPending)
    );
    eventually(WAIT_TIMEOUT, "the refund completes", async || {
        let query = ChargeQuery::recorded(request.payment_id, Some(&captured.id));
        let charge = gateway.look_up(&query).await.unwrap().unwrap();
        if charge.status == ChargeStatus::Refunded {
            Ok(())
        } else {
            Err(charge)
        }
    })
    .await;
    let again = refund(gateway, &request, &captured.id).await;
    assert_matches!(
        again,
        Ok(ChargeStatus::Refunded) | Err(GatewayError::Rejected(_))
    );
    let refunded = Charge {
        status: ChargeStatus::Refunded,
        ..captured
    };
    assert_current(gateway, &request, &refunded).await;
    assert!(
        refund(gateway, &request, "pi_unknown").await.is_err(),
        "a charge of another gateway is not refunded"
    );

    let query = ChargeQuery::recorded(request.payment_id, Some("pi_unknown"));
    assert_eq!(gateway.look_up(&query).await, Ok(None), "nor is it found");

    let since = OffsetDateTime::now_utc() - Duration::from_hours(1);
    if let Some(page) = gateway.list(since, None).await.unwrap() {
        let listed = page
            .charges
            .iter()
            .find(|listed| listed.payment_id == request.payment_id)
            .expect("it is listed");
        assert_eq!(
            (&listed.charge, listed.order_id),
            (&refunded, request.order_id)
        );
        assert_eq!(
            (listed.amount, &listed.currency),
            (request.amount, &request.currency)
        );
    }

    let (request, declined) = charge(gateway, inputs.declined).await;
    assert_matches!(&declined.status, ChargeStatus::Declined(reason) if !reason.is_empty(),
        "{declined:?}");
    // A provider may forget the reason when the charge is cancelled.
    for query in queries(&request, &declined) {
        let found = gateway.look_up(&query).await.unwrap().unwrap();
        assert!(
            found.id == declined.id && matches!(found.status, ChargeStatus::Declined(_)),
            "{found:?}"
        );
    }

    let (request, pending) = charge(gateway, inputs.pending).await;
    assert_eq!(pending.status, ChargeStatus::Pending);
    assert_current(gateway, &request, &pending).await;
    assert!(
        !refund(gateway, &request, &pending.id)
            .await
            .unwrap()
            .may_hold_money(),
        "a refund cancels it"
    );
    let cancelled = gateway
        .look_up(&ChargeQuery::recorded(
            request.payment_id,
            Some(&pending.id),
        ))
        .await
        .unwrap();
    assert_matches!(&cancelled, Some(charge) if !charge.status.may_hold_money());
}

pub fn new_request((amount, method): (i64, &str)) -> ChargeRequest {
    let payment_id = Uuid::now_v7();
    ChargeRequest {
        payment_id,
        order_id: Uuid::now_v7(),
        customer_id: Some(Uuid::new_v4()),
        payment_method: Some(PaymentMethod(method.to_owned())),
        amount,
        currency: "EUR".to_owned(),
        prepared_id: None,
    }
}

async fn charge(gateway: &dyn Gateway, input: (i64, &str)) -> (ChargeRequest, Charge) {
    let request = new_request(input);
    let charge = gateway
        .charge(&request, &FirstCharge::default())
        .await
        .unwrap();
    (request, charge)
}

/// Each call has a new key.
pub async fn refund(
    gateway: &dyn Gateway,
    charge: &ChargeRequest,
    id: &str,
) -> Result<ChargeStatus, GatewayError> {
    let ChargeRequest {
        payment_id,
        order_id,
        amount,
        currency,
        ..
    } = charge.clone();
    let charge_id = id.to_owned();
    gateway
        .refund(&RefundRequest {
            key: Uuid::new_v4(),
            payment_id,
            order_id,
            charge_id,
            amount,
            currency,
        })
        .await
}

/// The two ways to find a charge: by its id, and by the payment alone.
fn queries<'a>(request: &ChargeRequest, charge: &'a Charge) -> [ChargeQuery<'a>; 2] {
    [
        ChargeQuery::recorded(request.payment_id, Some(&charge.id)),
        unrecorded(request.payment_id),
    ]
}

/// A look-up finds exactly this charge.
async fn assert_current(gateway: &dyn Gateway, request: &ChargeRequest, charge: &Charge) {
    for query in queries(request, charge) {
        assert_eq!(
            gateway.look_up(&query).await,
            Ok(Some(charge.clone())),
            "{query:?}"
        );
    }
}
