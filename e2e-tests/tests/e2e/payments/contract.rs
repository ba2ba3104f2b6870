//! What every implementation of `Gateway` must do. Add yours here.

use std::time::Duration;

use e2e_tests::{MockGateway, Reply};
use payment_service::gateway::{
    self, Charge, ChargeRequest, ChargeStatus, Gateway, GatewayConfig, GatewayError, Known,
    PaymentMethod, RefundRequest,
};
use test_support::eventually;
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
        gateway.look_up(Uuid::now_v7(), Known::Nothing).await,
        Ok(vec![]),
        "an unknown payment has no charge"
    );

    let (request, captured) = charge(gateway, inputs.captured).await;
    assert_eq!(captured.status, ChargeStatus::Captured);
    assert_current(gateway, &request, &captured).await;
    assert_eq!(
        gateway.charge(&request).await.as_ref(),
        Ok(&captured),
        "a repeat makes no second charge"
    );
    assert_current(gateway, &request, &captured).await;

    // A provider with one step must find a charge whose response was lost.
    if request.charge_id.is_none() {
        assert_eq!(
            gateway
                .look_up(request.payment_id, Known::Unconfirmed)
                .await,
            Ok(vec![captured.clone()])
        );
    }

    let accepted = refund(gateway, &request, &captured.id).await;
    assert!(
        matches!(
            accepted,
            Ok(ChargeStatus::Refunded | ChargeStatus::RefundPending)
        ),
        "{accepted:?}"
    );
    eventually(WAIT_TIMEOUT, "the refund completes", async || {
        let charges = gateway
            .look_up(request.payment_id, Known::Id(&captured.id))
            .await
            .unwrap();
        if charges[0].status == ChargeStatus::Refunded {
            Ok(())
        } else {
            Err(charges)
        }
    })
    .await;
    let again = refund(gateway, &request, &captured.id).await;
    assert!(
        matches!(
            again,
            Ok(ChargeStatus::Refunded) | Err(GatewayError::Rejected(_))
        ),
        "{again:?}"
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

    if let Some(list) = gateway.list().await.unwrap() {
        let listed = list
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
    assert!(
        matches!(&declined.status, ChargeStatus::Declined(reason) if !reason.is_empty()),
        "{declined:?}"
    );
    assert_current(gateway, &request, &declined).await;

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
        .look_up(request.payment_id, Known::Id(&pending.id))
        .await
        .unwrap();
    assert!(
        matches!(&cancelled[..], [charge] if !charge.status.may_hold_money()),
        "{cancelled:?}"
    );
}

pub fn new_request((amount, method): (i64, &str)) -> ChargeRequest {
    let payment_id = Uuid::now_v7();
    ChargeRequest {
        key: payment_id,
        payment_id,
        order_id: Uuid::now_v7(),
        customer_id: Some(Uuid::new_v4()),
        payment_method: Some(PaymentMethod(method.to_owned())),
        amount,
        currency: "EUR".to_owned(),
        charge_id: None,
    }
}

/// Charges as the service does, and returns its last request.
async fn charge(gateway: &dyn Gateway, input: (i64, &str)) -> (ChargeRequest, Charge) {
    let mut request = new_request(input);
    let mut charge = gateway.charge(&request).await.unwrap();
    if charge.status == ChargeStatus::Created {
        assert_current(gateway, &request, &charge).await;
        request.charge_id = Some(charge.id);
        charge = gateway.charge(&request).await.unwrap();
    }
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

/// A look-up finds exactly this charge: by its id, and by the payment alone, as after a restore.
async fn assert_current(gateway: &dyn Gateway, request: &ChargeRequest, charge: &Charge) {
    for known in [Known::Id(&charge.id), Known::Nothing] {
        assert_eq!(
            gateway.look_up(request.payment_id, known).await,
            Ok(vec![charge.clone()]),
            "{known:?}"
        );
    }
}
