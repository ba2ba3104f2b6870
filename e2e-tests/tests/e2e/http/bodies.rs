//! The rules for the fields of `POST /orders`. service-kit tests what holds for every JSON body.

use serde_json::{Value, json};
use test_support::requests::send_repeating_503;
use uuid::Uuid;

use crate::support::http::{SharedService, order_of, send};

/// An order with one field, given as JSON text, in the place of the right one.
pub fn order_with(customer: Uuid, field: &str, json: &str) -> String {
    let mut order = order_of(customer);
    let value = field
        .split('.')
        .fold(&mut order, |value, name| &mut value[name]);
    *value = json!("HERE");
    order.to_string().replace(r#""HERE""#, json)
}

pub async fn assert_invalid(orders: &SharedService, body: &str, fields: &[&str]) {
    let request = orders
        .post_order()
        .header("content-type", "application/json")
        .body(body.to_owned());
    let response = send(request).await;
    assert_eq!(response.status, 422, "{body} returned {response:?}");
    response.invalid(fields);
}

#[tokio::test]
async fn a_customer_that_is_not_a_uuid_is_invalid() {
    let orders = SharedService::order_service().await;
    let id = "0199c0de-0000-7000-8000-000000000002";
    let customers = [
        json!(""),
        json!("customer"),
        json!(format!("{id}0")),
        json!(format!(" {id}")),
        json!(format!("{{{id}}}")),
        json!(format!("urn:uuid:{id}")),
        json!(id.replace('-', "")),
        json!(id.replace('c', "g")),
        json!("\0"),
        json!("0199c0de-0000-7000-8000-00000000000\0"),
        json!(7),
        json!(null),
        json!([id]),
        json!({"id": id}),
    ];
    for customer in customers
        .iter()
        .map(Value::to_string)
        .chain([r#""\ud800""#.to_owned()])
    {
        assert_invalid(
            &orders,
            &order_with(Uuid::nil(), "customer_id", &customer),
            &["customer_id"],
        )
        .await;
    }
}

#[tokio::test]
async fn a_body_that_is_empty_or_no_object_is_invalid() {
    let orders = SharedService::order_service().await;
    let id = Uuid::new_v4();
    let cases = [
        (json!({}), vec!["customer_id"]),
        (json!([]), vec!["."]),
        (json!([order_of(id)]), vec!["."]),
        (json!(null), vec!["."]),
        (json!(12500), vec!["."]),
        (json!("order"), vec!["."]),
    ];
    for (body, fields) in cases {
        assert_invalid(&orders, &body.to_string(), &fields).await;
    }
    assert_eq!(orders.orders_and_events_of(id).await, (0, 0));
}

#[tokio::test]
async fn an_unknown_field_of_a_body_is_invalid() {
    let orders = SharedService::order_service().await;
    let deep = format!("{}{}", "[".repeat(5000), "]".repeat(5000));
    let customer = Uuid::new_v4();
    let whole = order_of(customer).to_string();
    for value in [
        r#""pm_card_visa""#,
        r#""\u0000""#,
        r#""\ud800""#,
        "1e400",
        "[{}]",
        &deep,
    ] {
        let body = format!(r#"{{"payment_metod": {value}, {}"#, &whole[1..]);
        assert_invalid(&orders, &body, &["payment_metod"]).await;
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
    // Where a field is meant, its nesting is as wrong as any other type.
    assert_invalid(
        &orders,
        &order_with(Uuid::nil(), "customer_id", &deep),
        &["customer_id"],
    )
    .await;
    assert_invalid(&orders, &deep, &["."]).await;
}

#[tokio::test]
async fn no_damaged_body_makes_the_service_fail() {
    let orders = SharedService::order_service().await;
    let seed = fastrand::u64(..);
    let mut random = fastrand::Rng::with_seed(seed);
    for _ in 0..500 {
        let mut body = order_of(Uuid::new_v4()).to_string().into_bytes();
        for _ in 0..random.usize(1..4) {
            let index = random.usize(..body.len());
            let byte = random.u8(..);
            match random.u8(..4) {
                0 => body[index] = byte,
                1 => body.insert(index, byte),
                2 => drop(body.remove(index)),
                _ => body.extend_from_within(index..),
            }
        }
        let text = String::from_utf8_lossy(&body).into_owned();
        let response = send_repeating_503(
            orders
                .post_order()
                .header("content-type", "application/json")
                .body(body),
        )
        .await;
        match response.status {
            201 => {}
            400 | 422 => drop(response.problem(response.status)),
            _ => panic!("seed {seed}: {text:?} returned {response:?}"),
        }
    }
}
