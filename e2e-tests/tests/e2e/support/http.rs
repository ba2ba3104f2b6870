//! HTTP test helpers.

use e2e_tests::Service;
use reqwest::header::HeaderMap;
use reqwest::{Client, Method, RequestBuilder};
use serde_json::{Value, json};
use sqlx::{Connection, PgConnection};
use test_support::{Postgres, eventually, free_port, http_client};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::sync::OnceCell;
use uuid::Uuid;

use super::WAIT_TIMEOUT;

/// A service without a broker, shared by all HTTP tests.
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

    pub fn service(&self) -> &Service {
        self.service
    }

    pub fn get(&self, path: &str) -> RequestBuilder {
        self.http.get(self.service.url(path))
    }

    pub fn post(&self, path: &str) -> RequestBuilder {
        self.http.post(self.service.url(path))
    }

    pub fn request(&self, method: Method, path: &str) -> RequestBuilder {
        self.http.request(method, self.service.url(path))
    }

    /// Places an order, which must succeed.
    pub async fn place(&self, body: &Value) -> Value {
        let response = send(self.post("/orders").json(body)).await;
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

/// Starts a service on a new database, and also returns that database's URL.
pub async fn start_without_broker(name: &str, more: &[(&str, &str)]) -> (Service, String) {
    let postgres = Postgres::shared().await.expect("there is a database");
    let database = postgres
        .create_database("lone")
        .await
        .expect("a database can be created");
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let mut settings = vec![("DATABASE_URL", database.as_str()), ("NATS_URL", &broker)];
    settings.extend(more);
    let service = Service::start(name, &settings)
        .await
        .expect("the service starts");
    await_listening(&service).await;
    eventually(WAIT_TIMEOUT, "the write barrier is open", async || {
        let status = send(http_client().get(service.admin_url("/health/status"))).await;
        if status.json()["reasons"]["reconciliation of the outbox"] == "not checked yet" {
            Err(status.body)
        } else {
            Ok(())
        }
    })
    .await;
    (service, database)
}

/// Waits until startup completes and `/` returns 404.
pub async fn await_listening(service: &Service) {
    let http = http_client();
    let url = service.url("/");
    eventually(WAIT_TIMEOUT, "the service responds", async || {
        match http.get(&url).send().await {
            Ok(response) if response.status() == 404 => Ok(()),
            other => Err(other.map(|response| response.status())),
        }
    })
    .await;
}

/// A valid `POST /orders` body.
pub fn order_of(customer: Uuid) -> Value {
    json!({"customer_id": customer, "total": {"amount": 12500, "currency": "EUR"}})
}

#[derive(Debug)]
pub struct Response {
    pub status: u16,
    pub headers: HeaderMap,
    pub body: String,
}

impl Response {
    pub fn json(&self) -> Value {
        serde_json::from_str(&self.body).unwrap_or_else(|error| panic!("{error}: {self:?}"))
    }

    pub fn header(&self, name: &str) -> Option<&str> {
        self.headers
            .get(name)
            .map(|value| value.to_str().expect("the header is ASCII"))
    }

    /// Asserts a well-formed problem details response, and returns its body.
    #[track_caller]
    pub fn problem(&self, status: u16) -> Value {
        assert_eq!(self.status, status, "{self:?}");
        assert_eq!(
            self.header("content-type"),
            Some("application/problem+json"),
            "{self:?}"
        );
        assert!(
            self.header("x-request-id").is_some_and(|id| !id.is_empty()),
            "{self:?}"
        );
        let problem = self.json();
        for field in ["type", "title", "detail"] {
            assert!(
                problem[field].as_str().is_some_and(|text| !text.is_empty()),
                "{field}: {self:?}"
            );
        }
        assert_eq!(problem["status"], status, "{self:?}");
        for field in problem.as_object().expect("a problem is an object").keys() {
            assert!(
                matches!(&**field, "type" | "title" | "status" | "detail" | "errors"),
                "{field}: {self:?}"
            );
        }
        assert_eq!(
            self.header("retry-after").is_some(),
            status == 503,
            "{self:?}"
        );
        self.assert_is_not_internal();
        problem
    }

    /// Asserts a 422 that names exactly these fields.
    #[track_caller]
    pub fn invalid(&self, fields: &[&str]) {
        let problem = self.problem(422);
        let errors = problem["errors"]
            .as_object()
            .unwrap_or_else(|| panic!("no field is named: {self:?}"));
        let mut named: Vec<&str> = errors.keys().map(String::as_str).collect();
        let mut fields = fields.to_vec();
        named.sort_unstable();
        fields.sort_unstable();
        assert_eq!(named, fields, "{self:?}");
        assert!(
            errors
                .values()
                .all(|error| error.as_str().is_some_and(|text| !text.is_empty())),
            "{self:?}"
        );
    }

    /// Asserts that no implementation details leak.
    #[track_caller]
    fn assert_is_not_internal(&self) {
        let body = self.body.to_lowercase();
        for word in [
            "sqlx",
            "postgres",
            "sql",
            "panick",
            "serde",
            "deserialize",
            "axum",
            "tokio",
            "src/",
            ".rs",
        ] {
            assert!(!body.contains(word), "{word}: {self:?}");
        }
    }
}

#[track_caller]
pub fn send(request: RequestBuilder) -> impl Future<Output = Response> {
    let caller = std::panic::Location::caller();
    async move {
        try_send(request)
            .await
            .unwrap_or_else(|error| panic!("no response, {caller}: {error:?}"))
    }
}

pub async fn try_send(request: RequestBuilder) -> reqwest::Result<Response> {
    let response = request.send().await?;
    let status = response.status().as_u16();
    let headers = response.headers().clone();
    Ok(Response {
        status,
        headers,
        body: response.text().await?,
    })
}

/// A connection to the service's public listener.
pub async fn connect(service: &Service) -> TcpStream {
    let url = service.url("");
    let address = url.strip_prefix("http://").expect("it is an HTTP address");
    TcpStream::connect(address)
        .await
        .expect("the service listens")
}

/// Sends raw bytes and reads the response until EOF.
pub async fn send_raw(service: &Service, request: &[u8]) -> Response {
    let mut stream = connect(service).await;
    // A service that has seen enough may respond and hang up before everything is sent.
    let _ = stream.write_all(request).await;
    read_response(&mut stream).await
}

pub async fn read_response(stream: &mut TcpStream) -> Response {
    let mut bytes = Vec::new();
    let read_all = async { while stream.read_buf(&mut bytes).await.is_ok_and(|read| read > 0) {} };
    tokio::time::timeout(WAIT_TIMEOUT, read_all)
        .await
        .expect("the service responds and hangs up");
    parse(&bytes).unwrap_or_else(|| panic!("no response: {:?}", String::from_utf8_lossy(&bytes)))
}

fn parse(bytes: &[u8]) -> Option<Response> {
    let response = std::str::from_utf8(bytes).ok()?;
    let (head, body) = response.split_once("\r\n\r\n")?;
    let mut lines = head.lines();
    let status = lines.next()?.split(' ').nth(1)?.parse().ok()?;
    let mut headers = HeaderMap::new();
    for line in lines {
        let (name, value) = line.split_once(": ")?;
        headers.append(
            name.parse::<reqwest::header::HeaderName>().ok()?,
            value.parse().ok()?,
        );
    }
    Some(Response {
        status,
        headers,
        body: body.to_owned(),
    })
}

/// A raw `POST /orders` with `connection: close`.
pub fn raw_post(body: &[u8], more_headers: &str) -> Vec<u8> {
    let length = body.len();
    let head = format!(
        "POST /orders HTTP/1.1\r\nhost: test\r\nconnection: close\r\ncontent-type: application/json\r\n\
         content-length: {length}\r\n{more_headers}\r\n"
    );
    [head.as_bytes(), body].concat()
}
