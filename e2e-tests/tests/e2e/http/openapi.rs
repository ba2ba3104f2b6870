//! The OpenAPI documents.

use e2e_tests::Pair;
use serde_json::json;
use test_support::browser::Browser;
use test_support::contracts::assert_api;
use test_support::http_client;

use crate::support::http::{send, start_without_broker};
use crate::support::orders::paid;

#[tokio::test]
#[ignore = "needs schemathesis"]
async fn each_service_conforms_to_its_openapi_document() {
    let pair = Pair::start().await;
    let order = paid(&pair).await.id;
    let payment = pair
        .payment_of(order)
        .await
        .expect("a paid order has a payment")
        .id;
    tokio::join!(
        assert_api(&pair.orders[0], json!({"after": order})),
        assert_api(&pair.payments[0], json!({"order_id": order, "id": payment})),
    );
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn the_api_docs_ui_loads_nothing_from_other_origins() {
    let browser = Browser::start().await;
    let pair = Pair::start().await;
    browser.open(pair.orders[0].url("/docs")).await;
    browser.shows("Place an order").await;
    let foreign = "return performance.getEntriesByType('resource').map(entry => entry.name)
                   .filter(url => !url.startsWith(location.origin) && !url.startsWith('data:'))";
    assert_eq!(browser.run_script(foreign).await, json!([]));
    browser.close().await;
}

#[tokio::test]
async fn the_document_warns_of_a_repeated_request_without_a_key() {
    let (service, _) = start_without_broker("order-service", &[]).await;
    let document = send(http_client().get(service.url("/openapi.json"))).await;
    let description = document.json()["paths"]["/orders"]["post"]["description"].to_string();
    assert!(description.contains("places two orders"), "{description}");
}
