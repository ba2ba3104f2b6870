//! Body validation of `POST /orders`.

use std::fmt::Write;

use serde_json::{Value, json};
use uuid::Uuid;

use crate::support::http::{SharedService, order_of, raw_post, send, send_raw};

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

async fn assert_malformed(orders: &SharedService, bodies: &[&[u8]]) {
    for body in bodies {
        let request = orders
            .post("/orders")
            .header("content-type", "application/json")
            .body(body.to_vec());
        let response = send(request).await;
        assert_eq!(
            response.status,
            400,
            "{:?} returned {response:?}",
            String::from_utf8_lossy(body)
        );
        response.problem(400);
    }
}

async fn assert_invalid(orders: &SharedService, body: &str, fields: &[&str]) {
    let request = orders
        .post("/orders")
        .header("content-type", "application/json")
        .body(body.to_owned());
    let response = send(request).await;
    assert_eq!(response.status, 422, "{body} returned {response:?}");
    response.invalid(fields);
}

#[tokio::test]
async fn a_body_that_is_not_json_is_malformed() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let whole = order_of(customer).to_string();
    let truncated = &whole.as_bytes()[..whole.len() - 1];
    let bodies: [&[u8]; 16] = [
        b"",
        b" \r\n",
        b"order",
        b"{",
        b"}",
        b"[1, 2",
        truncated,
        &[whole.as_bytes(), b" {}"].concat(),
        &[b"\xef\xbb\xbf", whole.as_bytes()].concat(),
        &[whole.as_bytes(), b"\0"].concat(),
        b"customer_id=1&total=2",
        b"{'customer_id': 1}",
        b"{\"customer_id\": \"a\nb\"}",
        b"{\"customer_id\": \"\xff\xfe\"}",
        b"{\"customer_id\": \"\\u12\"}",
        b"{\"customer_id\": NaN}",
    ];
    assert_malformed(&orders, &bodies).await;
    // A number in JSON has one form only.
    for amount in [
        "+1", "01", "1.", ".5", "0x10", "1_000", "1e", "-", "Infinity",
    ] {
        assert_malformed(
            &orders,
            &[order_with(customer, "total.amount", amount).as_bytes()],
        )
        .await;
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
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
            vec![customer],
        ),
        (
            json!({"customer_id": id, "total": {"Amount": 1, "currency": "EUR"}}),
            vec![amount],
        ),
    ];
    for (body, fields) in cases {
        assert_invalid(&orders, &body.to_string(), &fields).await;
    }
    assert_eq!(orders.orders_and_events_of(id).await, (0, 0));
}

#[tokio::test]
async fn unknown_fields_of_a_body_are_ignored() {
    let orders = SharedService::order_service().await;
    let deep = format!("{}{}", "[".repeat(5000), "]".repeat(5000));
    for more in [r#""\u0000""#, r#""\ud800""#, "1e400", "[{}]", &deep] {
        let customer = Uuid::new_v4();
        let whole = order_of(customer).to_string();
        let body = format!(r#"{{"note": {more}, "\u0000": 1, {}"#, &whole[1..]);
        let response = send(
            orders
                .post("/orders")
                .header("content-type", "application/json")
                .body(body),
        )
        .await;
        assert_eq!(
            response.status, 201,
            "{more} beside an order returned {response:?}"
        );
        assert_eq!(orders.orders_and_events_of(customer).await, (1, 1));
    }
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
async fn a_body_that_repeats_a_field_is_refused() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let order = order_of(customer).to_string();
    let nested = order.replace(r#""amount":"#, r#""amount":1,"amount":"#);
    let more = |more: &str| format!("{{{more}, {}", &order[1..]);
    for (body, field) in [
        (
            more(&format!(r#""customer_id": "{customer}""#)),
            "customer_id",
        ),
        (more(r#""\u0074otal": null"#), "total"),
        (nested, "amount"),
        (more(r#""note": 1, "note": 2"#), "note"),
        (
            more(r#""notes": [{"text": "a"}, {"text": "a", "text": "b"}]"#),
            "text",
        ),
    ] {
        let request = orders
            .post("/orders")
            .header("content-type", "application/json")
            .body(body.clone());
        let problem = send(request).await.problem(400);
        let detail = problem["detail"].as_str().unwrap();
        assert!(
            detail.ends_with(&format!("repeats the field {field}")),
            "{body}: {detail}"
        );
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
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
        let response = send(
            orders
                .post("/orders")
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

/// An order, with spaces up to `length` bytes.
fn padded(customer: Uuid, length: usize) -> Vec<u8> {
    let mut body = order_of(customer).to_string().into_bytes();
    body.resize(length, b' ');
    body
}

/// A body in chunks, without its length in a header.
fn raw_chunked_post(body: &[u8]) -> Vec<u8> {
    let mut request = String::from(
        "POST /orders HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\
         content-type: application/json\r\ntransfer-encoding: chunked\r\n\r\n",
    );
    for chunk in body.chunks(10_000) {
        let text = std::str::from_utf8(chunk).expect("the body is text");
        write!(request, "{:x}\r\n{text}\r\n", chunk.len()).expect("a string can be written to");
    }
    request.push_str("0\r\n\r\n");
    request.into_bytes()
}

#[tokio::test]
async fn a_body_of_64_kib_is_read_and_one_byte_more_is_too_large() {
    const LIMIT: usize = 64 * 1024;
    let orders = SharedService::order_service().await;
    let service = orders.service();
    let customer = Uuid::new_v4();
    for request in [
        raw_post(&padded(customer, LIMIT), ""),
        raw_chunked_post(&padded(customer, LIMIT)),
    ] {
        let response = send_raw(service, &request).await;
        assert_eq!(response.status, 201, "{response:?}");
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (2, 2));

    send_raw(service, &raw_post(&[b' '; LIMIT], ""))
        .await
        .problem(400);
    let customer = Uuid::new_v4();
    for request in [
        raw_post(&padded(customer, LIMIT + 1), ""),
        raw_chunked_post(&padded(customer, LIMIT + 1)),
    ] {
        send_raw(service, &request).await.problem(413);
    }
    // A client reads this response even while it still sends, as long as the service does not hang
    // up on it.
    for length in [LIMIT + 1, 2 * LIMIT, 16 * LIMIT] {
        let request = orders
            .post("/orders")
            .header("content-type", "application/json");
        send(request.body(padded(customer, length)))
            .await
            .problem(413);
    }
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));
}

#[tokio::test]
async fn a_body_that_does_not_say_that_it_is_json_is_of_an_unsupported_type() {
    let orders = SharedService::order_service().await;
    let customer = Uuid::new_v4();
    let body = order_of(customer).to_string();
    send(orders.post("/orders").body(body.clone()))
        .await
        .problem(415);
    for content_type in [
        "",
        "text/plain",
        "text/json",
        "application/xml",
        "application/jsonp",
        "json",
        "*/*",
    ] {
        let request = orders.post("/orders").header("content-type", content_type);
        let response = send(request.body(body.clone())).await;
        assert_eq!(
            response.status, 415,
            "{content_type:?} returned {response:?}"
        );
        response.problem(415);
    }
    let twice = orders
        .post("/orders")
        .header("content-type", "application/json");
    send(
        twice
            .header("content-type", "application/json")
            .body(body.clone()),
    )
    .await
    .problem(400);
    assert_eq!(orders.orders_and_events_of(customer).await, (0, 0));

    for content_type in [
        "application/json; charset=utf-8",
        "Application/JSON",
        "application/json ;charset=\"UTF-8\"",
    ] {
        let request = orders.post("/orders").header("content-type", content_type);
        assert_eq!(
            send(request.body(body.clone())).await.status,
            201,
            "{content_type}"
        );
    }
}

#[tokio::test]
async fn a_compressed_body_or_another_charset_is_unsupported() {
    let orders = SharedService::order_service().await;
    let body = order_of(Uuid::new_v4()).to_string();
    for (content_type, encoding) in [
        ("application/json", "gzip"),
        ("application/json", "br"),
        ("application/json", "identity, zstd"),
        ("application/json; charset=iso-8859-1", "identity"),
        (
            "application/json; version=1; Charset=\"UTF-16\"",
            "identity",
        ),
    ] {
        let request = orders
            .post("/orders")
            .header("content-type", content_type)
            .header("content-encoding", encoding);
        let response = send(request.body(body.clone())).await;
        assert_eq!(
            response.status, 415,
            "{content_type} {encoding} returned {response:?}"
        );
        response.problem(415);
    }
    let plain = orders
        .post("/orders")
        .header("content-type", "application/json")
        .header("content-encoding", "identity");
    assert_eq!(send(plain.body(body)).await.status, 201);
}

#[tokio::test]
async fn a_body_in_other_bytes_than_utf8_gets_a_specific_error() {
    let orders = SharedService::order_service().await;
    let order = order_of(Uuid::new_v4()).to_string();
    let utf16: Vec<u8> = order.encode_utf16().flat_map(u16::to_le_bytes).collect();
    let gzip = b"\x1f\x8b\x08\0\0\0\0\0\0\x03\xab\xae\x05\0\x43\xbf\xa6\xa3\x02\0\0\0";
    for (body, word) in [
        (
            [b"\xef\xbb\xbf", order.as_bytes()].concat(),
            "byte-order mark",
        ),
        ([b"\xff\xfe", &*utf16].concat(), "UTF-8"),
        (utf16, "UTF-8"),
        (
            order
                .replace("EUR", "\u{e9}")
                .chars()
                .map(|c| c as u8)
                .collect(),
            "UTF-8",
        ), // ISO 8859-1
        (gzip.to_vec(), "compressed"),
    ] {
        let request = orders
            .post("/orders")
            .header("content-type", "application/json")
            .body(body.clone());
        let problem = send(request).await.problem(400);
        assert!(
            problem["detail"].as_str().unwrap().contains(word),
            "{body:?}: {problem}"
        );
    }
}

#[tokio::test]
async fn a_body_whose_end_does_not_arrive_ends_in_a_timeout() {
    let orders = SharedService::order_service().await;
    let request = raw_post(order_of(Uuid::new_v4()).to_string().as_bytes(), "");
    send_raw(orders.service(), &request[..request.len() - 1])
        .await
        .problem(408);
}
