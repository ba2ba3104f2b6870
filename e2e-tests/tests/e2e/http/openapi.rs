//! The OpenAPI documents.

use e2e_tests::Pair;
use reqwest::Method;
use serde_json::json;
use test_support::browser::Browser;
use test_support::contracts::assert_api;
use test_support::{Nats, Service, http_client, new_database_of};
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{new_key, send, start_without_broker};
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
async fn the_document_requires_a_key_for_an_order() {
    let (service, _) = start_without_broker("order-service", &[]).await;
    let document = send(http_client().get(service.url("/openapi.json"))).await;
    let key = &document.json()["paths"]["/orders"]["post"]["parameters"][0];
    assert_eq!(key["name"], "idempotency-key", "{key}");
    assert_eq!(key["required"], true, "{key}");
}

#[tokio::test]
async fn a_service_accepts_the_example_of_its_body() {
    for (name, method, path) in [
        ("order-service", Method::POST, "/orders"),
        ("template-service", Method::PUT, "/parcels/{id}"),
    ] {
        let nats = Nats::start().await.unwrap();
        let database = new_database_of(name).await.unwrap();
        let settings = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
        let service = Service::start(name, &settings).await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        let document = send(http_client().get(service.url("/openapi.json"))).await;
        let operation = &document.json()["paths"][path][method.as_str().to_lowercase()];
        let example = &operation["requestBody"]["content"]["application/json"]["example"];

        let url = service.url(&path.replace("{id}", &Uuid::now_v7().to_string()));
        let request = http_client().request(method, url).headers(new_key());
        let response = send(request.json(example)).await;

        assert_eq!(response.status, 201, "{name}: {}", response.body);
    }
}
