//! The rules for the field `total` of `POST /orders`. Delete this file if your server sets the price.

use serde_json::json;
use uuid::Uuid;

use super::bodies::{assert_invalid, order_with};
use crate::support::http::SharedService;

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
async fn an_amount_may_be_anything_from_one_to_the_largest_exact_integer() {
    let orders = SharedService::order_service().await;
    for (amount, currency) in [(1, "EUR"), (9_007_199_254_740_991_i64, "JPY"), (100, "KWD")] {
        let body = e2e_tests::order_body(Uuid::new_v4(), amount, currency);
        let placed = orders.place(&body).await;
        assert_eq!(placed["total"], body["total"]);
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
    assert_invalid(&orders, &order_with(id, "total.tip", "1"), &["total.tip"]).await;
    assert_eq!(orders.orders_and_events_of(id).await, (0, 0));
}
