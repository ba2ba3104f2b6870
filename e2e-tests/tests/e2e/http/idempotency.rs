//! One order per `Idempotency-Key`, under retries and concurrency.

use e2e_tests::{Pair, order_body};
use futures::future::join_all;
use reqwest::RequestBuilder;
use reqwest::header::HeaderValue;
use serde_json::Value;
use sqlx::PgPool;
use test_support::requests::send_repeating_503;
use test_support::sql::query_value;
use test_support::{await_rows, http_client};
use uuid::Uuid;

use crate::support::http::{Response, SharedService, order_of, send, start_without_broker};

fn new_key() -> String {
    format!("key-{}", Uuid::new_v4())
}

fn request(orders: &SharedService, key: &str, body: &str) -> RequestBuilder {
    orders
        .post("/orders")
        .header("idempotency-key", key)
        .header("content-type", "application/json")
        .body(body.to_owned())
}

async fn post(orders: &SharedService, key: &str, body: &str) -> Response {
    send_repeating_503(request(orders, key, body)).await
}

async fn place(orders: &SharedService, key: &str, body: &Value) -> Response {
    let response = post(orders, key, &body.to_string()).await;
    assert_eq!(response.status, 201, "{response:?}");
    response
}

fn is_replayed(response: &Response) -> bool {
    match response.header("idempotency-replayed") {
        None => false,
        Some("true") => true,
        Some(other) => panic!("Idempotency-Replayed is {other}"),
    }
}

#[tokio::test]
async fn the_same_key_and_the_same_body_are_the_same_order() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    let first = place(&orders, &key, &order_of(customer)).await;
    assert!(!is_replayed(&first));
    for _ in 0..3 {
        let again = place(&orders, &key, &order_of(customer)).await;
        assert!(is_replayed(&again));
        assert_eq!(again.json(), first.json());
        assert_eq!(again.header("location"), first.header("location"));
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
}

#[tokio::test]
async fn a_replay_shows_the_order_as_it_is_now() {
    let orders = SharedService::order_service().await;
    let body = order_of(Uuid::new_v4());
    let key = new_key();
    let id = place(&orders, &key, &body).await.json()["id"]
        .as_str()
        .unwrap()
        .to_owned();
    let cancelled = send_repeating_503(orders.post(&format!("/orders/{id}/cancel")))
        .await
        .json();
    let again = place(&orders, &key, &body).await;
    assert!(is_replayed(&again));
    assert_eq!(again.json(), cancelled);
}

#[tokio::test]
async fn the_same_values_formatted_differently_are_the_same_body() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    let first = place(&orders, &key, &order_of(customer)).await;
    let plain = order_of(customer);
    let text = plain.to_string();
    let fields = plain.as_object().unwrap().iter().rev();
    let reversed = Vec::from_iter(fields.map(|(name, value)| format!(r#""{name}":{value}"#)));
    let id = customer.to_string();
    for body in [
        format!("{{{}}}", reversed.join(",")),
        format!("\n\t{plain:#}\r\n").replace("EUR", "\\u0045UR"),
        text.replace(&id, &id.to_uppercase()),
        text.replacen('{', r#"{"payment_method":null,"#, 1),
    ] {
        let again = post(&orders, &key, &body).await;
        assert_eq!(again.status, 201, "{body} returned {again:?}");
        assert!(is_replayed(&again));
        assert_eq!(again.json(), first.json());
    }
}

#[tokio::test]
async fn the_same_key_with_another_body_is_refused_and_changes_nothing() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    let first = place(&orders, &key, &order_of(customer)).await;
    for other in [
        order_of(Uuid::new_v4()),
        order_body(customer, 12501, "EUR"),
        order_body(customer, 12500, "CHF"),
    ] {
        let problem = post(&orders, &key, &other.to_string()).await.problem(422);
        assert!(
            problem["detail"]
                .as_str()
                .unwrap()
                .contains("Idempotency-Key"),
            "{problem}"
        );
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
    assert_eq!(
        place(&orders, &key, &order_of(customer)).await.json(),
        first.json()
    );
}

#[tokio::test]
async fn fifty_concurrent_requests_with_one_key_are_one_order() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    let body = order_of(customer).to_string();
    let responses =
        join_all((0..50).map(|_| send_repeating_503(request(&orders, &key, &body)))).await;
    for response in &responses {
        assert_eq!(response.status, 201, "{response:?}");
    }
    assert_eq!(
        responses
            .iter()
            .filter(|response| !is_replayed(response))
            .count(),
        1,
        "one of them made the order"
    );
    assert!(
        responses
            .iter()
            .all(|response| response.json() == responses[0].json())
    );
    assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
}

#[tokio::test]
async fn of_many_bodies_at_once_under_one_key_one_becomes_the_order() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    let body = |amount: i64| order_body(customer, amount, "EUR");
    let bodies: Vec<String> = (1..=20).map(|amount| body(amount).to_string()).collect();
    let requests = bodies.iter().map(|body| request(&orders, &key, body));
    let responses = join_all(requests.map(send_repeating_503)).await;
    let placed: Vec<&Response> = responses
        .iter()
        .filter(|response| response.status == 201)
        .collect();
    assert_eq!(placed.len(), 1, "{responses:?}");
    responses
        .iter()
        .filter(|response| response.status != 201)
        .for_each(|response| drop(response.problem(422)));
    assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
}

#[tokio::test]
async fn a_request_that_was_refused_does_not_use_up_its_key() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    post(&orders, &key, "{").await.problem(400);
    post(&orders, &key, "{}").await.problem(422);
    let untyped = orders
        .post("/orders")
        .header("idempotency-key", &key)
        .body(order_of(customer).to_string());
    send(untyped).await.problem(415);
    post(&orders, &key, &" ".repeat(64 * 1024 + 1))
        .await
        .problem(413);
    assert!(!is_replayed(
        &place(&orders, &key, &order_of(customer)).await
    ));
}

#[tokio::test]
async fn different_keys_are_orders_of_their_own() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let key = new_key();
    // Keys are compared as they are.
    for key in [key.to_uppercase(), key, new_key()] {
        assert!(!is_replayed(
            &place(&orders, &key, &order_of(customer)).await
        ));
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (3, 3));
}

#[tokio::test]
async fn a_request_without_a_key_gets_400_with_an_example_that_works() {
    let (service, database) = start_without_broker("order-service", &[]).await;
    let db = PgPool::connect(&database).await.unwrap();
    let body = order_of(Uuid::new_v4());
    let request = || http_client().post(service.url("/orders")).json(&body);

    let problem = send_repeating_503(request()).await.problem(400);
    await_rows(&db, "SELECT count(*) FROM orders", &["0"]).await;

    let example = problem["detail"].as_str().unwrap().split('`').nth(1);
    let (name, key) = example.unwrap().split_once(": ").unwrap();
    let placed = send_repeating_503(request().header(name, key)).await;
    assert_eq!(placed.status, 201, "{placed:?}");
}

#[tokio::test]
async fn an_order_that_commits_after_its_503_is_not_placed_again_by_the_retry() {
    let builder = Pair::builder()
        .order_setting("HTTP_RESPONSE_TIMEOUT", "1s")
        .order_setting("DATABASE_LOCK_TIMEOUT", "10m");
    let pair = builder.start().await;
    let service = &pair.orders[0];
    let db = pair.orders_db.clone();
    let body = order_of(Uuid::new_v4());
    let request = || {
        let request = http_client().post(service.url("/orders"));
        request.header("idempotency-key", "stalled").json(&body)
    };

    let lock = db.begin_with("BEGIN; LOCK orders").await.unwrap();
    let problem = send(request()).await.problem(503).to_string();
    assert!(problem.contains("may have committed"), "{problem}");
    lock.rollback().await.unwrap();
    await_rows(&db, "SELECT count(*) FROM orders", &["1"]).await;

    assert!(is_replayed(&send_repeating_503(request()).await));
    await_rows(&db, "SELECT count(*) FROM orders", &["1"]).await;
}

#[tokio::test]
async fn a_key_is_one_to_255_visible_characters_sent_once() {
    let orders = SharedService::order_service().await;
    let tail = Uuid::new_v4().simple().to_string();
    for key in [
        "!".repeat(255 - 32),
        "a".to_owned(),
        "!\"#$%&'()*+,-./:;<=>?@[\\]^_`{|}~".to_owned(),
    ] {
        let key = format!("{key}{tail}");
        assert!(!is_replayed(
            &place(&orders, &key, &order_of(Uuid::new_v4())).await
        ));
    }

    let customer = Uuid::new_v4();
    let refuse = async |keys: &[&[u8]]| {
        let mut request = orders.post("/orders").json(&order_of(customer));
        for key in keys {
            request = request.header("idempotency-key", HeaderValue::from_bytes(key).unwrap());
        }
        let response = send(request).await;
        assert_eq!(response.status, 400, "{keys:?} returned {response:?}");
        response.problem(400);
    };
    let long = "k".repeat(256);
    let longer = "k".repeat(300);
    for key in [
        &b""[..],
        b"two words",
        b"tab\tbed",
        b"caf\xc3\xa9",
        b"\xff\xfe",
        long.as_bytes(),
        longer.as_bytes(),
    ] {
        refuse(&[key]).await;
    }
    refuse(&[b"one", b"other"]).await;
    refuse(&[b"same", b"same"]).await;
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
}

/// Under the database's own collation, another C library would sort the keys differently, and the
/// index would no longer find them.
#[tokio::test]
async fn the_index_of_the_keys_does_not_depend_on_the_collation_of_the_database() {
    let mut db = SharedService::order_service().await.db().await;
    let collation = "SELECT collname::text FROM pg_index JOIN pg_collation ON oid = indcollation[0]
                     WHERE indexrelid = 'idempotency_keys_pkey'::regclass";
    let collation: String = query_value(&mut db, collation).await;
    assert_eq!(collation, "C");
}
