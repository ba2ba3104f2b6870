//! What a service meets on a hosted platform.

use std::sync::{Arc, Mutex};

use axum::Router;
use axum::body::Bytes;
use axum::http::StatusCode;
use axum::routing::post;
use test_support::issuer::Issuer;
use test_support::processes::{
    UNREACHABLE_DATABASE, await_log_line, await_unhealthy, startup_error,
};
use test_support::things::WAIT_TIMEOUT;
use test_support::{FakeServer, Nats, Service, TEMPLATE, eventually, free_port, http_client};

use crate::issuer::start_with_issuer;
use crate::{put_parcel, start_template};

/// Starts a service that exports its spans at once, and makes one span.
async fn export_to(nats: &Nats, endpoint: &str) -> Service {
    let settings = [
        ("OTEL_EXPORTER_OTLP_ENDPOINT", endpoint),
        ("OTEL_SERVICE_NAME", "parcels-in-staging"),
        ("OTEL_BSP_SCHEDULE_DELAY", "50"),
    ];
    let service = start_template(nats, &settings).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let put = put_parcel(&http_client(), &service.url(""));
    assert_eq!(put.send().await.unwrap().status(), 201);
    service
}

#[tokio::test]
async fn a_trace_receiver_that_is_down_is_logged() {
    let nats = Nats::start().await.unwrap();
    let service = export_to(&nats, &format!("http://127.0.0.1:{}", free_port())).await;
    await_log_line(&service, &["the trace receiver takes no spans"]).await;
}

#[tokio::test]
async fn spans_have_the_configured_name_and_their_refusal_is_logged() {
    let received = Arc::new(Mutex::new(Vec::new()));
    let bodies = received.clone();
    let refuse = async move |body: Bytes| {
        bodies.lock().unwrap().extend(body);
        StatusCode::UNAUTHORIZED
    };
    let router = Router::new().route("/v1/traces", post(refuse));
    let receiver = FakeServer::start(|listener| axum::serve(listener, router)).unwrap();
    let endpoint = format!("{}/v1/traces", receiver.url());

    let nats = Nats::start().await.unwrap();
    let service = export_to(&nats, &endpoint).await;

    let line = await_log_line(&service, &["the trace receiver takes no spans"]).await;
    assert!(line.contains("401"), "{line}");
    let spans = received.lock().unwrap();
    assert!(String::from_utf8_lossy(&spans).contains("parcels-in-staging"));
}

#[tokio::test]
async fn the_api_tells_its_readiness_without_a_token_and_without_reasons() {
    let get = async |service: &Service, path| {
        let response = http_client().get(service.url(path)).send().await.unwrap();
        (response.status().as_u16(), response.text().await.unwrap())
    };
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start();
    let service = start_with_issuer(&issuer, &nats, &[]).await;
    eventually(WAIT_TIMEOUT, "the service is ready", async || {
        let response = http_client().get(service.url("/health/ready")).send();
        response.await?.error_for_status()
    })
    .await;
    assert_eq!(get(&service, "/health/status").await.0, 401);

    let unready = start_with_issuer(&issuer, &nats, &[UNREACHABLE_DATABASE]).await;
    await_unhealthy(&unready, "database").await;
    assert_eq!(get(&unready, "/health/ready").await, (503, String::new()));
}

#[tokio::test]
async fn a_form_that_does_not_work_says_what_to_change_and_shows_no_secret() {
    let database = "DATABASE_URL";
    for (variable, value, cure) in [
        (
            database,
            "postgres://app:hidden@db/shop?sslmode=require&channel_binding=require",
            "remove channel_binding",
        ),
        (
            database,
            "postgres://app:hidden@db/shop?pgbouncer=true",
            "remove pgbouncer",
        ),
        (
            database,
            "postgres://app:hidden@db/shop?sslmode=verify-full&sslrootcert=system",
            "remove sslrootcert=system",
        ),
        (
            database,
            "postgres://app:hidden@/shop?host=/cloudsql/a:b:c",
            "write localhost",
        ),
        (
            database,
            "jdbc:postgresql://db/shop?password=hidden",
            "must begin with postgres://",
        ),
        (
            database,
            "postgres://app:hidden@db/shop?sslmode=no-verify",
            "write sslmode=require",
        ),
        (database, "postgres://app:12?hidden@db/shop", "%3F"),
        (database, "postgres://db/shop?ssl=true", "sslmode=require"),
        (
            database,
            "postgres://db/shop?schema=shop",
            "options[search_path]",
        ),
        ("NATS_URL", "https://app:hidden@broker", "tls://"),
        ("OTEL_EXPORTER_OTLP_ENDPOINT", "traces:443", "https://"),
        ("NATS_NKEY", "SUAhidden", "must be the path of a file"),
        ("HTTP_ADDR", ":8080", "such as 0.0.0.0:8080"),
        ("HTTP_ADDR", "8080", "such as 0.0.0.0:8080"),
        (
            "NATS_CREDS",
            "-----BEGIN NATS USER JWT-----\nhidden",
            "must be the path of a file",
        ),
    ] {
        let line = startup_error(TEMPLATE, &[UNREACHABLE_DATABASE, (variable, value)]).await;
        assert!(
            line.contains(cure) && !line.contains("hidden"),
            "{value}: {line}"
        );
    }
}

#[tokio::test]
async fn an_account_that_requires_a_stream_size_names_the_setting() {
    let account = "jetstream: {max_bytes_required: true}, users: [{user: shop, password: shop}]";
    let config = format!("no_auth_user: shop\naccounts {{ SHOP {{ {account} }} }}");
    let nats = Nats::start_with(&config).await.unwrap();
    let service = start_template(&nats, &[]).await;
    await_log_line(&service, &["set STREAM_MAX_BYTES"]).await;
}

#[tokio::test]
async fn a_broker_that_cannot_be_reached_is_logged_with_its_address_and_without_its_login() {
    for address in ["127.0.0.1:1", "broker.invalid:4222"] {
        let url = format!("nats://shop:hunter2@{address}");
        let settings = [UNREACHABLE_DATABASE, ("NATS_URL", &url)];
        let service = Service::start(TEMPLATE, &settings).await.unwrap();
        let line = await_log_line(&service, &["the broker cannot be reached"]).await;
        assert!(line.contains(address), "{line}");
        assert!(
            !line.contains("shop") && !line.contains("hunter2"),
            "{line}"
        );
    }
}
