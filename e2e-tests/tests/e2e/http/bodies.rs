//! The rules for the fields of `POST /orders`. service-kit tests what holds for every JSON body.

use serde_json::{Value, json};
use test_support::requests::send_repeating_503;
use uuid::Uuid;

use crate::support::http::{SharedService, order_of, send};

/// An order with one field, given as JSON text, in the place of the right one.
fn order_with(customer: Uuid, field: &str, json: &str) -> String {
    let mut fields = [
        ("customer_id", format!(r#""{customer}""#)),
        ("total.amount", "12500".to_owned()),
        ("total.currency", r#""EUR""#.to_owned()),
    ];
    for (name, value) in &mut fields {
        if *name == field {
            *value = json.to_owned();
        }
    }
    let [(_, customer), (_, amount), (_, currency)] = fields;
    format!(
        r#"{{"customer_id": {customer}, "total": {{"amount": {amount}, "currency": {currency}}}}}"#
    )
}

async fn assert_invalid(orders: &SharedService, body: &str, fields: &[&str]) {
    let request = orders
        .post_order()
        .header("content-type", "application/json")
        .body(body.to_owned());
    let response = send(request).await;
    assert_eq!(response.status, 422, "{body} returned {response:?}");
    response.invalid(fields);
}

#[tokio::test]
async fn an_amount_that_is_not_an_integer_in_range_is_invalid() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let huge = "9".repeat(1000);
    let amounts = [
        "0",
        "-0",
        "-1",
        "-12500",
        "1e3",
        "1E3",
        "12500.0",
        "12500.5",
        "0.1",
        "1e-3",
        "9007199254740992",     // 2^53
        "9223372036854775807",  // 2^63 - 1
        "9223372036854775808",  // 2^63
        "18446744073709551616", // 2^64
        "-9223372036854775809",
        "1e400",
        "-1e400",
        &huge,
        "null",
        "true",
        r#""12500""#,
        r#""""#,
        "[12500]",
        r#"{"amount": 12500}"#,
    ];
    for amount in amounts {
        assert_invalid(
            &orders,
            &order_with(customer, "total.amount", amount),
            &["total.amount"],
        )
        .await;
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
}

#[tokio::test]
async fn a_currency_that_is_not_a_code_of_iso_4217_is_invalid() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let currencies = [
        r#""eur""#,
        r#""Eur""#,
        r#""EURO""#,
        r#""EU""#,
        r#"" EUR""#,
        r#""EUR ""#,
        r#""ABC""#,
        r#""€""#,
        r#""ＥＵＲ""#,
        r#""""#,
        r#""EUR\u0000""#,
        r#""\u0000""#,
        r#""\ud800""#,
        r#""EUR\udc00""#,
        r#""\udc00\ud800""#,
        "978",
        "null",
        "false",
        r#"["EUR"]"#,
        r#"{"code": "EUR"}"#,
    ];
    for currency in currencies {
        assert_invalid(
            &orders,
            &order_with(customer, "total.currency", currency),
            &["total.currency"],
        )
        .await;
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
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
async fn the_first_wrong_type_or_every_broken_rule_is_named() {
    let orders = SharedService::order_service().await;
    let customer = "customer_id";
    let amount = "total.amount";
    let currency = "total.currency";
    let id = Uuid::new_v4();
    let cases = [
        (json!({}), vec![customer]),
        (json!([]), vec!["."]),
        (json!([order_of(id)]), vec!["."]),
        (json!(null), vec!["."]),
        (json!(12500), vec!["."]),
        (json!("order"), vec!["."]),
        (json!({"customer_id": id}), vec!["total"]),
        (json!({"customer_id": id, "total": 12500}), vec!["total"]),
        (
            json!({"customer_id": id, "total": [12500, "EUR"]}),
            vec!["total"],
        ),
        (json!({"customer_id": id, "total": {}}), vec![amount]),
        (
            json!({"customer_id": id, "total": {"amount": 12500}}),
            vec![currency],
        ),
        (
            json!({"total": {"amount": 0, "currency": "EUR"}}),
            vec![customer],
        ),
        (
            json!({"customer_id": 1, "total": {"amount": "1", "currency": 1}}),
            vec![customer],
        ),
        (
            json!({"customer_id": id, "total": {"amount": 0, "currency": "eur"}, "payment_method": ""}),
            vec![amount, currency, "payment_method"],
        ),
        // Names are written one way.
        (
            json!({"customerId": id, "total": {"amount": 1, "currency": "EUR"}}),
            vec!["customerId"],
        ),
        (
            json!({"customer_id": id, "total": {"Amount": 1, "currency": "EUR"}}),
            vec!["total.Amount"],
        ),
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
    let nested = whole.replace(r#""amount""#, r#""tip": 1, "amount""#);
    assert_invalid(&orders, &nested, &["total.tip"]).await;
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
    // Where a field is meant, its nesting is as wrong as any other type.
    assert_invalid(
        &orders,
        &order_with(Uuid::nil(), "total.amount", &deep),
        &["total.amount"],
    )
    .await;
    assert_invalid(&orders, &deep, &["."]).await;
}

#[tokio::test]
async fn an_amount_may_be_anything_from_one_to_the_largest_exact_integer() {
    let orders = SharedService::order_service().await;
    for (amount, currency) in [(1, "EUR"), (9_007_199_254_740_991_i64, "JPY"), (100, "KWD")] {
        let body = json!({"customer_id": Uuid::new_v4(), "total": {"amount": amount, "currency": currency}});
        let placed = orders.place(&body).await;
        assert_eq!(placed["total"], body["total"]);
    }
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
