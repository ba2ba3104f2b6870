//! HTTP test helpers.

use e2e_tests::Service;
use reqwest::header::HeaderMap;
use reqwest::{Client, Method, RequestBuilder};
use serde_json::Value;
use sqlx::{Connection, PgConnection};
use test_support::http_client;
pub use test_support::processes::{await_listening, start_without_broker};
pub use test_support::requests::{Response, connect, send, send_raw, try_send};
use test_support::requests::{raw_request, send_repeating_503};
use tokio::sync::OnceCell;
use uuid::Uuid;

/// A service without a broker, shared by all HTTP tests.
///
/// A request that needs the database may wait behind another test's burst until it gets 503, so send
/// it with [`send_repeating_503`].
pub struct SharedService {
    http: Client,
    service: &'static Service,
    database: &'static str,
}

impl SharedService {
    pub async fn order_service() -> Self {
        static SHARED: OnceCell<(Service, String)> = OnceCell::const_new();
        let (service, database) = SHARED
            .get_or_init(|| start_without_broker("order-service", &[]))
            .await;
        Self {
            http: http_client(),
            service,
            database,
        }
    }

    pub async fn payment_service() -> Self {
        static SHARED: OnceCell<(Service, String)> = OnceCell::const_new();
        let (service, database) = SHARED
            .get_or_init(|| start_without_broker("payment-service", &[]))
            .await;
        Self {
            http: http_client(),
            service,
            database,
        }
    }

    pub fn address(&self) -> &str {
        self.service.http_address()
    }

    pub fn get(&self, path: &str) -> RequestBuilder {
        self.http.get(self.service.url(path))
    }

    pub fn post(&self, path: &str) -> RequestBuilder {
        self.http.post(self.service.url(path))
    }

    /// A `POST /orders` with a new key, and without a body yet.
    pub fn post_order(&self) -> RequestBuilder {
        self.post("/orders").headers(new_key())
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, self.service.url(path))
    }

    /// Places an order, which must succeed.
    pub async fn place(&self, body: &Value) -> Value {
        let response = send_repeating_503(self.post_order().json(body)).await;
        assert_eq!(response.status, 201, "{response:?}");
        response.json()
    }

    pub async fn db(&self) -> PgConnection {
        PgConnection::connect(self.database)
            .await
            .expect("the service's database responds")
    }

    pub async fn orders_and_events_of(&self, customer: Uuid) -> (i64, i64) {
        let count = "SELECT (SELECT count(*) FROM orders WHERE customer_id = $1),
                            (SELECT count(*) FROM outbox_events WHERE payload ->> 'customer_id' = $1::text)";
        sqlx::query_as(count)
            .bind(customer)
            .fetch_one(&mut self.db().await)
            .await
            .expect("orders can be counted")
    }
}

impl Drop for SharedService {
    fn drop(&mut self) {
        // A static service is never dropped, so print its log here.
        if std::thread::panicking() {
            eprintln!("{}", self.service.log_tail());
        }
    }
}

/// A valid `POST /orders` body.
pub fn order_of(customer: Uuid) -> Value {
    e2e_tests::order_body(customer, 12500, "EUR")
}

/// The header `Idempotency-Key`, with a key that no other request has.
pub fn new_key() -> HeaderMap {
    let key = Uuid::new_v4().to_string().parse().expect("a UUID is ASCII");
    let mut headers = HeaderMap::new();
    headers.insert("idempotency-key", key);
    headers
}

/// A raw `POST /orders` with `connection: close`.
pub fn raw_post(body: &[u8], more_headers: &str) -> Vec<u8> {
    raw_request("POST /orders", body, more_headers)
}

/// A request that places `order` under a new key.
pub fn post_order(service: &Service, order: &Value) -> RequestBuilder {
    let request = http_client().post(service.url("/orders"));
    request.headers(new_key()).json(order)
}
