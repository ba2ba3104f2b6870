//! The built-in providers meet the contract of `Gateway`.

use std::time::Duration;

use e2e_tests::{MockGateway, Reply};
use payment_gateway::contract::{Inputs, assert_contract};
use payment_gateway::{GatewayConfig, HttpGateway, Sandbox};

pub const BY_AMOUNT: Inputs = Inputs {
    captured: (500, "pm_card_visa"),
    declined: (513, "pm_card_visa"),
    pending: (1414, "pm_card_visa"),
};

#[tokio::test]
async fn the_sandbox_meets_the_contract() {
    assert_contract(&Sandbox::default(), BY_AMOUNT)
        .await
        .unwrap();
}

#[tokio::test]
async fn the_http_gateway_meets_the_contract_even_if_a_cancellation_finishes_later() {
    for cancellation in [
        Reply::Done,
        Reply::PendingThenDeclined(Duration::from_secs(1)),
    ] {
        let provider = MockGateway::start(move |call| match call.amount() {
            513 => Reply::Declined("insufficient_funds"),
            1414 if call.is_refund() => cancellation.clone(),
            1414 => Reply::Pending(Duration::from_hours(1)),
            _ => Reply::Done,
        });
        let provider = provider.await;
        let gateway = HttpGateway::new(&GatewayConfig::new(provider.url(), None)).unwrap();
        assert_contract(&gateway, BY_AMOUNT).await.unwrap();
    }
}
