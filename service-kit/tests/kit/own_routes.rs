//! A team's own routes and layers work as in any axum application.

use axum::Router;
use axum::http::Method;
use axum::response::Html;
use futures::FutureExt;
use futures::future::select_all;
use serde_json::json;
use test_support::browser::Browser;
use test_support::issuer::Issuer;
use test_support::processes::{UNREACHABLE_DATABASE, await_unhealthy, get_admin};
use test_support::requests::send;
use test_support::{RequestBuilder, Service, await_eq, http_client};
use tokio::net::TcpListener;
use tokio::task::JoinSet;

use crate::{NOTES, start_notes};

const ORIGIN: &str = "https://shop.example";
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

fn request(service: &Service, method: Method, path: &str) -> RequestBuilder {
    http_client()
        .request(method, service.url(path))
        .header("origin", ORIGIN)
}

fn get(service: &Service, path: &str) -> RequestBuilder {
    request(service, Method::GET, path)
}

fn preflight(service: &Service, path: &str) -> RequestBuilder {
    request(service, Method::OPTIONS, path).header("access-control-request-method", "PUT")
}

#[tokio::test]
async fn a_layer_on_the_routes_sees_a_preflight_request_and_a_wrong_method() {
    let (service, _nats) = start_notes(&[]).await;
    let allowed = send(preflight(&service, "/address")).await;
    assert_eq!(allowed.status, 200, "{allowed:?}");
    assert_eq!(allowed.header(ALLOW_ORIGIN), Some("*"));

    let refused = send(request(&service, Method::DELETE, "/address")).await;
    refused.problem(405);
    assert_eq!(refused.header(ALLOW_ORIGIN), Some("*"));
    assert_eq!(refused.header("allow"), Some("GET,HEAD"));
}

#[tokio::test]
async fn an_outer_layer_sees_a_preflight_request_a_401_and_a_503() {
    let issuer = Issuer::start();
    let mut settings = issuer.settings().to_vec();
    settings.push(("WEB_ORIGIN", ORIGIN));
    let (service, nats) = start_notes(&settings).await;
    settings.extend([UNREACHABLE_DATABASE, ("NATS_URL", nats.url())]);
    let starting = Service::start(NOTES, &settings).await.unwrap();
    await_unhealthy(&starting, "database").await;

    for (request, status) in [
        (preflight(&service, "/notes/1"), 200),
        (request(&service, Method::PUT, "/notes/1"), 401),
        (get(&service, "/unknown"), 401),
        (get(&starting, "/notes/1"), 503),
    ] {
        let response = send(request).await;
        assert_eq!(response.status, status, "{response:?}");
        assert_eq!(response.header(ALLOW_ORIGIN), Some(ORIGIN), "{response:?}");
    }
}

#[tokio::test]
#[ignore = "needs Chromium"]
async fn a_page_of_another_origin_can_call_the_api_with_a_token_and_read_a_401() {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let origin = format!("http://{}", listener.local_addr().unwrap());
    let page = Router::new().fallback(Html("<body>shop</body>"));
    tokio::spawn(axum::serve(listener, page).into_future());
    let issuer = Issuer::start();
    let mut settings = issuer.settings().to_vec();
    let (without_cors, _nats) = start_notes(&settings).await;
    settings.push(("WEB_ORIGIN", &origin));
    let (with_cors, _nats) = start_notes(&settings).await;

    let browser = Browser::start().await;
    browser.open(&origin).await;
    let token = issuer.token(None, 0);
    for (service, token, expected) in [
        (&with_cors, &*token, json!(200)),
        (&with_cors, "forged", json!(401)),
        (&without_cors, &token, json!("blocked")),
    ] {
        let url = service.url("/notes/1");
        let script = format!(
            "return fetch('{url}', {{method: 'PUT', headers: {{authorization: 'Bearer {token}'}}}})
                .then(response => response.status, () => 'blocked')"
        );
        assert_eq!(browser.run_script(&script).await, expected);
    }
    browser.close().await;
}

#[tokio::test]
async fn a_public_route_opens_no_other_route_and_no_other_method() {
    let issuer = Issuer::start();
    let (service, _nats) = start_notes(&issuer.settings()).await;
    for (method, path, status) in [
        (Method::GET, "/notes/1", 200),
        (Method::GET, "/notes/%00", 404),
        (Method::PUT, "/notes/1", 401),
        (Method::DELETE, "/notes/1", 401),
        (Method::POST, "/greeting", 405),
        (Method::OPTIONS, "/any-method", 401),
        (Method::GET, "/unknown", 401),
    ] {
        let response = send(request(&service, method.clone(), path)).await;
        assert_eq!(response.status, status, "{method} {path}");
        assert!(response.header("x-request-id").is_some(), "{method} {path}");
    }

    let document = send(get(&service, "/openapi.json")).await.json();
    let operations = &document["paths"]["/notes/{note}"];
    assert_eq!(document["security"], json!([{"bearer": []}]));
    assert_eq!(operations["get"]["security"], json!([{}, {"bearer": []}]));
    assert!(
        !operations["put"]
            .as_object()
            .unwrap()
            .contains_key("security")
    );
}

#[tokio::test]
async fn on_a_public_route_only_a_valid_token_makes_a_caller_and_only_no_token_a_stranger() {
    let issuer = Issuer::start();
    let (service, _nats) = start_notes(&issuer.settings()).await;
    let with_token = |path, token| send(get(&service, path).bearer_auth(token));
    let valid = issuer.token(None, 0);
    let forged = Issuer::start().token(None, 0);

    send(get(&service, "/may-access")).await.problem(401);
    with_token("/may-access", &forged).await.problem(401);
    assert_eq!(with_token("/may-access", &valid).await.body, "false");

    assert_eq!(
        send(get(&service, "/greeting")).await.body,
        "hello, stranger"
    );
    with_token("/greeting", &forged).await.problem(401);
    let extracts_no_caller = with_token("/notes/1", &forged).await;
    assert_eq!(extracts_no_caller.status, 200);
    assert_eq!(with_token("/greeting", &valid).await.body, "welcome back");

    issuer.list(None);
    let of_new_key = issuer.token(Some("new"), 0);
    with_token("/may-access", &of_new_key).await.problem(503);
    with_token("/greeting", &of_new_key).await.problem(503);
}

#[tokio::test]
async fn a_route_can_extract_the_address_of_its_client() {
    let (service, _nats) = start_notes(&[]).await;
    assert_eq!(send(get(&service, "/address")).await.body, "127.0.0.1");
}

#[tokio::test]
async fn only_a_5xx_is_counted_as_a_server_error() {
    let (service, _nats) = start_notes(&[]).await;
    for path in ["/fails", "/greeting", "/unknown"] {
        send(get(&service, path)).await;
    }
    let page = get_admin(&service, "/metrics").await;
    for expected in [
        r#"http_responses_total{outcome="server_error"} 1"#,
        r#"http_responses_total{outcome="other"} 2"#,
    ] {
        assert!(page.body.lines().any(|line| line == expected), "{page:?}");
    }
}

#[tokio::test]
async fn the_fallback_of_a_router_is_used() {
    let (service, _nats) = start_notes(&[]).await;
    let response = send(get(&service, "/unknown")).await;
    assert_eq!((response.status, &*response.body), (404, "try /notes"));
}

#[tokio::test]
async fn reads_that_wait_without_the_database_keep_no_other_read_waiting() {
    // With this pool, one read runs, and 16 are in flight.
    let settings = [("DATABASE_POOL", "5"), ("HTTP_RESPONSE_TIMEOUT", "25s")];
    let (service, _nats) = start_notes(&settings).await;
    let http = http_client();
    let mut waiting: JoinSet<_> = (0..20)
        .map(|_| http.get(service.url("/rates")).send())
        .collect();
    let arrived = async || service.log().matches("asking the bank").count();
    await_eq("all requests reach the route", 20, arrived).await;

    assert_eq!(send(get(&service, "/notes/1")).await.status, 200);
    let ended = waiting.try_join_next();
    assert!(ended.is_none(), "{ended:?}");
}

#[tokio::test]
async fn slow_reads_of_the_database_leave_connections_to_a_write() {
    let (service, _nats) = start_notes(&[("HTTP_RESPONSE_TIMEOUT", "25s")]).await;
    let http = http_client();
    let reads = (0..20).map(|_| http.get(service.url("/report")).send().boxed());
    let (refused, _, _still_running) = select_all(reads).await;
    let refusal = refused.unwrap().text().await.unwrap();
    assert!(refusal.contains("no free connection"), "{refusal}");

    let write = send(request(&service, Method::PUT, "/notes/1")).await;
    assert_eq!(write.status, 200, "{write:?}");
}
