//! What the server, the middleware and the extractors do for every route.
//!
//! Each test serves a small API of its own in this process, so no test needs a database.

use std::collections::BTreeSet;
use std::fmt::Write;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use axum::Router;
use axum::extract::State;
use axum::http::{HeaderValue, StatusCode};
use axum::routing::{get, post};
use garde::Validate;
use outbox_core::telemetry::Health;
use serde::Deserialize;
use serde_json::{Value, json};
use sqlx::PgPool;
use test_support::requests::{connect, raw_request, send, send_raw};
use test_support::{RequestBuilder, http_client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::middleware::with_middleware;
use super::routes::Routes;
use super::server::{Limits, bind, serve};
use super::{JsonBody, NoParameters};
use crate::config::HttpArgs;

#[derive(Deserialize, Validate)]
#[garde(allow_unvalidated)]
struct Order {
    customer_id: Uuid,
    #[serde(rename = "total")]
    _total: Value,
}

/// The customer of each request that has reached the handler.
type Customers = Arc<Mutex<Vec<Uuid>>>;

async fn place(State(customers): State<Customers>, JsonBody(order): JsonBody<Order>) -> StatusCode {
    customers.lock().unwrap().push(order.customer_id);
    StatusCode::CREATED
}

async fn fails() -> &'static str {
    panic!("this handler panics")
}

struct Api {
    address: String,
    http: reqwest::Client,
    customers: Customers,
}

impl Api {
    async fn start() -> Self {
        let listener = bind("HTTP_ADDR", ([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let customers = Customers::default();
        let routes = Router::new()
            .route(
                "/orders",
                post(place).get(async |_: NoParameters| "it works"),
            )
            .route("/stock/{sku}", get("in stock"))
            .route("/fails", get(fails))
            .with_state(customers.clone());
        let timeout = Duration::from_secs(30);
        let timeouts = HttpArgs {
            http_response_timeout: timeout,
            http_request_timeout: timeout,
            http_idle_timeout: timeout,
        };
        let db = PgPool::connect_lazy("postgres://unused").unwrap();
        let routes = Routes {
            protected: routes,
            ..Routes::default()
        };
        let router = with_middleware(routes, Health::default(), &timeouts, db, 1, None);
        tokio::spawn(serve(
            listener,
            router,
            Limits::default(),
            CancellationToken::new(),
        ));
        Self {
            address,
            http: http_client(),
            customers,
        }
    }

    fn address(&self) -> &str {
        &self.address
    }

    fn get(&self, path: &str) -> RequestBuilder {
        self.http.get(format!("http://{}{path}", self.address))
    }

    fn post(&self, path: &str) -> RequestBuilder {
        self.http.post(format!("http://{}{path}", self.address))
    }

    /// How many requests of this customer have reached the handler.
    fn orders_of(&self, customer: Uuid) -> usize {
        let customers = self.customers.lock().unwrap();
        customers.iter().filter(|id| **id == customer).count()
    }
}

fn order_of(customer: Uuid) -> Value {
    json!({"customer_id": customer, "total": {"amount": 12500, "currency": "EUR"}})
}

fn raw_post(body: &[u8]) -> Vec<u8> {
    raw_request("POST /orders", body, "")
}

async fn assert_malformed(api: &Api, bodies: &[&[u8]]) {
    for body in bodies {
        let request = api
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

#[tokio::test]
async fn a_body_that_is_not_json_is_malformed() {
    let api = Api::start().await;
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
    assert_malformed(&api, &bodies).await;
    // A number in JSON has one form only.
    for amount in [
        "+1", "01", "1.", ".5", "0x10", "1_000", "1e", "-", "Infinity",
    ] {
        assert_malformed(
            &api,
            &[whole.replace(":12500", &format!(":{amount}")).as_bytes()],
        )
        .await;
    }
    assert_eq!(api.orders_of(customer), 0);
}

#[tokio::test]
async fn a_body_that_repeats_a_field_is_refused() {
    let api = Api::start().await;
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
        let request = api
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
    assert_eq!(api.orders_of(customer), 0);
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
    let api = Api::start().await;
    let customer = Uuid::new_v4();
    for request in [
        raw_post(&padded(customer, LIMIT)),
        raw_chunked_post(&padded(customer, LIMIT)),
    ] {
        let response = send_raw(api.address(), &request).await;
        assert_eq!(response.status, 201, "{response:?}");
    }
    assert_eq!(api.orders_of(customer), 2);

    send_raw(api.address(), &raw_post(&[b' '; LIMIT]))
        .await
        .problem(400);
    let customer = Uuid::new_v4();
    for request in [
        raw_post(&padded(customer, LIMIT + 1)),
        raw_chunked_post(&padded(customer, LIMIT + 1)),
    ] {
        send_raw(api.address(), &request).await.problem(413);
    }
    // A client reads this response even while it still sends, as long as the service does not hang
    // up on it.
    for length in [LIMIT + 1, 2 * LIMIT, 16 * LIMIT] {
        let request = api
            .post("/orders")
            .header("content-type", "application/json");
        send(request.body(padded(customer, length)))
            .await
            .problem(413);
    }
    assert_eq!(api.orders_of(customer), 0);
}

#[tokio::test]
async fn a_client_that_asks_first_is_told_to_continue_only_within_the_limit() {
    let api = Api::start().await;
    for (length, status) in [(65_536_u64, 100), (65_537, 413), (10_000_000_000, 413)] {
        let head = format!(
            "POST /orders HTTP/1.1\r\nhost: shop\r\ncontent-type: application/json\r\n\
             expect: 100-continue\r\ncontent-length: {length}\r\n\r\n"
        );
        let mut stream = connect(api.address()).await;
        stream.write_all(head.as_bytes()).await.unwrap();
        let mut start = [0; 12];
        stream.read_exact(&mut start).await.unwrap();
        assert_eq!(
            String::from_utf8_lossy(&start),
            format!("HTTP/1.1 {status}")
        );
    }
}

#[tokio::test]
async fn a_body_that_does_not_say_that_it_is_json_is_of_an_unsupported_type() {
    let api = Api::start().await;
    let customer = Uuid::new_v4();
    let body = order_of(customer).to_string();
    send(api.post("/orders").body(body.clone()))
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
        let request = api.post("/orders").header("content-type", content_type);
        let response = send(request.body(body.clone())).await;
        assert_eq!(
            response.status, 415,
            "{content_type:?} returned {response:?}"
        );
        response.problem(415);
    }
    let twice = api
        .post("/orders")
        .header("content-type", "application/json");
    send(
        twice
            .header("content-type", "application/json")
            .body(body.clone()),
    )
    .await
    .problem(400);
    assert_eq!(api.orders_of(customer), 0);

    for content_type in [
        "application/json; charset=utf-8",
        "Application/JSON",
        "application/json; utf-8",
        "application/json;",
        "application/json; charset=ISO-8859-1",
        "application/json ;charset=\"UTF-8\"",
    ] {
        let request = api.post("/orders").header("content-type", content_type);
        assert_eq!(
            send(request.body(body.clone())).await.status,
            201,
            "{content_type}"
        );
    }
}

#[tokio::test]
async fn a_compressed_body_is_unsupported() {
    let api = Api::start().await;
    let body = order_of(Uuid::new_v4()).to_string();
    for encoding in ["gzip", "br", "identity, zstd"] {
        let request = api
            .post("/orders")
            .header("content-type", "application/json")
            .header("content-encoding", encoding);
        let response = send(request.body(body.clone())).await;
        assert_eq!(response.status, 415, "{encoding} returned {response:?}");
        response.problem(415);
    }
    let plain = api
        .post("/orders")
        .header("content-type", "application/json")
        .header("content-encoding", "identity");
    assert_eq!(send(plain.body(body)).await.status, 201);
}

#[tokio::test]
async fn a_body_in_other_bytes_than_utf8_gets_a_specific_error() {
    let api = Api::start().await;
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
        let request = api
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
#[ignore = "long drill"]
async fn a_body_whose_end_does_not_arrive_ends_in_a_timeout() {
    let api = Api::start().await;
    let request = raw_post(order_of(Uuid::new_v4()).to_string().as_bytes());
    send_raw(api.address(), &request[..request.len() - 1])
        .await
        .problem(408);
}

#[tokio::test]
async fn half_a_request_reaches_no_handler_and_delays_no_other_client() {
    let api = Api::start().await;
    let customer = Uuid::new_v4();
    let request = raw_post(order_of(customer).to_string().as_bytes());
    let head = request
        .windows(4)
        .position(|four| four == b"\r\n\r\n")
        .expect("a request has a head")
        + 4;
    for sent in [
        1,
        head / 2,
        head - 1,
        head,
        head + 1,
        head + 40,
        request.len() - 1,
    ] {
        let mut stream = connect(api.address()).await;
        stream.write_all(&request[..sent]).await.unwrap();
        drop(stream);
        let other = api.post("/orders").json(&order_of(Uuid::new_v4()));
        assert_eq!(send(other).await.status, 201);
    }
    assert_eq!(api.orders_of(customer), 0);
}

#[tokio::test]
async fn a_correlation_id_is_accepted_or_created_and_always_returned() {
    let api = Api::start().await;
    for id in [
        "a",
        "request-7",
        "!#$%&'*+-.^_`|~/\\\"<>[]{}",
        &"x".repeat(128),
    ] {
        for path in ["/orders", "/nowhere", "/orders/1", "/orders?limit=0"] {
            let response = send(api.get(path).header("x-request-id", id)).await;
            assert_eq!(response.header("x-request-id"), Some(id));
        }
        let response = send(api.post("/orders").header("x-request-id", id)).await;
        assert_eq!(
            (response.status, response.header("x-request-id")),
            (415, Some(id))
        );
    }

    let mut generated = BTreeSet::new();
    let long = "x".repeat(129);
    for id in [
        &b""[..],
        b"two words",
        b"tab\there",
        b"caf\xc3\xa9",
        b"\xff",
        long.as_bytes(),
    ] {
        let value = HeaderValue::from_bytes(id).unwrap();
        let response = send(api.get("/orders").header("x-request-id", value)).await;
        generated.insert(
            response
                .header("x-request-id")
                .expect("one is generated")
                .to_owned(),
        );
    }
    let twice = api
        .get("/orders")
        .header("x-request-id", "one")
        .header("x-request-id", "two");
    generated.insert(
        send(twice)
            .await
            .header("x-request-id")
            .expect("one is generated")
            .to_owned(),
    );
    generated.insert(
        send(api.get("/nowhere"))
            .await
            .header("x-request-id")
            .expect("one is generated")
            .to_owned(),
    );
    assert_eq!(
        generated.len(),
        8,
        "each request has its own: {generated:?}"
    );
    assert!(
        generated.iter().all(|id| id.parse::<Uuid>().is_ok()),
        "none is what was sent: {generated:?}"
    );
}

#[tokio::test]
async fn a_get_that_panics_is_a_problem_and_its_connection_stays_open() {
    let api = Api::start().await;
    let mut client = connect(api.address()).await;
    let mut responses = String::new();
    client
        .write_all(b"GET /fails HTTP/1.1\r\nhost: test\r\nx-request-id: seven\r\n\r\n")
        .await
        .unwrap();
    client
        .write_all(b"GET /orders HTTP/1.1\r\nhost: test\r\nconnection: close\r\n\r\n")
        .await
        .unwrap();
    client.read_to_string(&mut responses).await.unwrap();

    let (failed, worked) = responses
        .split_once("HTTP/1.1 200 OK")
        .unwrap_or_else(|| panic!("{responses}"));
    assert!(failed.starts_with("HTTP/1.1 500 "), "{failed}");
    assert!(
        failed.contains("content-type: application/problem+json"),
        "{failed}"
    );
    assert!(failed.contains("x-request-id: seven"), "{failed}");
    assert!(!failed.contains("this handler panics"), "{failed}");
    assert!(worked.ends_with("it works"), "{worked}");
}

#[tokio::test]
async fn a_key_that_no_aggregate_can_have_reaches_no_handler() {
    let api = Api::start().await;
    for (sku, status) in [
        ("A%0A1", 404),
        ("A%001", 404),
        (&*"é".repeat(128), 404),
        (&*"A".repeat(255), 200),
        ("A%201%2F2", 200),
    ] {
        let response = send(api.get(&format!("/stock/{sku}"))).await;
        assert_eq!(response.status, status, "{sku}");
    }
}
