//! A service may only publish, only consume, or consume two streams.

use std::time::Duration;

use axum::extract::{Extension, State};
use axum::routing::post;
use clap::Parser;
use futures::future::join_all;
use outbox_core::{
    DomainEvent, EventContext, Handler, HandlerError, Handlers, Received, StreamSpec, Subscription,
    Transaction,
};
use serde::Serialize;
use service_kit::config::{RelaySetting, ServiceConfig};
use service_kit::http::Problem;
use service_kit::{AppState, Service};
use test_support::issuer::Issuer;
use test_support::requests::try_send;
use test_support::sql::query_values;
use test_support::{Nats, eventually, free_port, http_client, new_database};
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use utoipa_axum::router::OpenApiRouter;
use uuid::Uuid;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

#[derive(Parser)]
struct Config {
    #[command(flatten)]
    service: ServiceConfig,
}

#[derive(Serialize, serde::Deserialize)]
struct NoteTaken;

impl DomainEvent for NoteTaken {
    const AGGREGATE: &'static str = "note";
    const TYPE: &'static str = "NoteTaken";
}

fn stream(name: &str) -> StreamSpec {
    let prefix = name.to_lowercase();
    StreamSpec {
        name: name.to_owned(),
        source: format!("/{prefix}"),
        subject_prefix: prefix,
    }
}

fn publisher(name: &'static str, stream: StreamSpec) -> Service {
    Service::new(name, "1.2.3")
        .with_stream(stream)
        .with_routes(routes)
}

fn routes(state: &AppState) -> OpenApiRouter {
    OpenApiRouter::new()
        .route("/notes", post(take_note))
        .with_state(state.clone())
}

async fn take_note(
    State(state): State<AppState>,
    Extension(context): Extension<EventContext>,
) -> Result<(), Problem> {
    let mut tx = state.outbox.begin(&context).await?;
    tx.append(Uuid::now_v7(), 1, &NoteTaken)?;
    tx.commit().await?;
    Ok(())
}

fn reader(read: UnboundedSender<String>) -> Service {
    let notes = Subscription::new(stream("NOTES"), "reader");
    Service::new("reader", "1.2.3")
        .with_consumer(notes, |_| Handlers::new().on(Reader(read)).ignoring(&[]))
}

struct Reader(UnboundedSender<String>);

impl Handler<NoteTaken> for Reader {
    async fn handle(
        &self,
        _: &mut Transaction,
        event: &Received<NoteTaken>,
    ) -> Result<(), HandlerError> {
        Ok(self.0.send(event.envelope.source.clone())?)
    }
}

/// Settings for a database of its own; returns the addresses of the HTTP API and of the admin
/// listener too.
async fn config(nats: &Nats) -> (ServiceConfig, String, String) {
    config_at(nats, &format!("127.0.0.1:{}", free_port())).await
}

async fn config_at(nats: &Nats, http: &str) -> (ServiceConfig, String, String) {
    config_with(nats, http, &[]).await
}

async fn config_with(nats: &Nats, http: &str, more: &[String]) -> (ServiceConfig, String, String) {
    let database = new_database("shapes").await.unwrap();
    let admin = format!("127.0.0.1:{}", free_port());
    let flags = [
        "service",
        "--database-url",
        &database,
        "--nats-url",
        nats.url(),
        "--http-addr",
        http,
    ];
    let config = Config::parse_from(
        flags
            .into_iter()
            .chain(["--admin-addr", &admin, "--rust-log", "off"])
            .chain(more.iter().map(String::as_str)),
    );
    (
        config.service,
        format!("http://{http}"),
        format!("http://{admin}"),
    )
}

async fn wait_until_ready(admin: &str) {
    let http = http_client();
    eventually(
        WAIT_TIMEOUT,
        "the service is ready",
        async || match try_send(http.get(format!("{admin}/health/status"))).await {
            Ok(health) if health.status == 200 => Ok(()),
            other => Err(other),
        },
    )
    .await;
}

async fn post_note(http: &str) {
    let response = http_client()
        .post(format!("{http}/notes"))
        .send()
        .await
        .unwrap();
    assert!(response.status().is_success(), "{response:?}");
}

async fn next(read: &mut UnboundedReceiver<String>) -> String {
    tokio::time::timeout(WAIT_TIMEOUT, read.recv())
        .await
        .expect("an event arrives")
        .expect("the reader runs")
}

/// Runs `scenario` while these services run.
async fn with_running(services: Vec<(Service, ServiceConfig)>, scenario: impl Future<Output = ()>) {
    let tasks = join_all(
        services
            .into_iter()
            .map(|(service, config)| service.serve(config)),
    );
    tokio::select! {
        ended = tasks => panic!("a service ended: {ended:?}"),
        () = scenario => {}
    }
}

#[tokio::test]
async fn a_service_may_only_publish_and_another_only_consume() {
    let nats = Nats::start().await.unwrap();
    let (notes, http, admin) = config(&nats).await;
    let (mut reader_config, no_http, reader_admin) = config(&nats).await;
    // Compose gives every service the same RELAY, and only a publisher has a REPLICATION_URL.
    reader_config.relay = RelaySetting::Cdc;
    let (sender, mut read) = unbounded_channel();
    let services = vec![
        (publisher("notes", stream("NOTES")), notes),
        (reader(sender), reader_config),
    ];
    with_running(services, async {
        wait_until_ready(&admin).await;
        post_note(&http).await;
        assert_eq!(next(&mut read).await, "/notes");
        wait_until_ready(&reader_admin).await;
        let metrics = http_client().get(format!("{admin}/metrics")).send().await;
        let metrics = metrics.unwrap().text().await.unwrap();
        let version = r#"process_build_info{program="notes",version="1.2.3"} 1"#;
        assert!(metrics.contains(version), "{metrics}");
        assert!(
            http_client().get(no_http).send().await.is_err(),
            "a service without routes has no HTTP API"
        );
    })
    .await;
}

/// An image gives every service the same `HTTP_ADDR`.
#[tokio::test]
async fn a_service_without_routes_needs_no_issuer_beyond_loopback() {
    let nats = Nats::start().await.unwrap();
    let (config, _, admin) = config_at(&nats, "0.0.0.0:0").await;
    let publisher = Service::new("notes", "1.2.3").with_stream(stream("NOTES"));
    with_running(vec![(publisher, config)], wait_until_ready(&admin)).await;
}

#[tokio::test]
async fn a_service_may_consume_two_streams() {
    let nats = Nats::start().await.unwrap();
    let (notes, notes_http, notes_admin) = config(&nats).await;
    let (letters_config, letters_http, letters_admin) = config(&nats).await;
    let (reader_config, _, _) = config(&nats).await;
    let (sender, mut read) = unbounded_channel();
    let letters = Subscription::new(stream("LETTERS"), "reader").with_suffix("letters");
    let reader = reader(sender.clone()).with_consumer(letters, |_| {
        Handlers::new().on(Reader(sender)).ignoring(&[])
    });
    let services = vec![
        (publisher("notes", stream("NOTES")), notes),
        (publisher("letters", stream("LETTERS")), letters_config),
        (reader, reader_config),
    ];
    with_running(services, async {
        for (http, admin) in [(notes_http, notes_admin), (letters_http, letters_admin)] {
            wait_until_ready(&admin).await;
            post_note(&http).await;
        }
        let mut seen = [next(&mut read).await, next(&mut read).await];
        seen.sort();
        assert_eq!(seen, ["/letters", "/notes"]);
    })
    .await;
}

#[tokio::test]
async fn two_consumers_need_two_durable_names() {
    let nats = Nats::start().await.unwrap();
    let (settings, _, _) = config(&nats).await;
    let (sender, _read) = unbounded_channel();
    let letters = Subscription::new(stream("LETTERS"), "reader");
    let service = reader(sender.clone()).with_consumer(letters, |_| {
        Handlers::new().on(Reader(sender)).ignoring(&[])
    });
    let error = service
        .serve(settings)
        .await
        .expect_err("both would share one inbox");
    assert_eq!(
        error.to_string(),
        "two consumers have the durable name reader"
    );
}

/// Reports the planner settings that somebody has changed for the transaction or its session.
#[derive(Clone)]
struct PlannerSettings(UnboundedSender<Vec<String>>);

impl PlannerSettings {
    async fn report(&self, tx: &mut Transaction) {
        let sql = "SELECT name FROM pg_settings WHERE category LIKE 'Query Tuning%' AND source = 'session'";
        let changed = query_values(&mut **tx, sql).await;
        self.0.send(changed).unwrap();
    }
}

impl Handler<NoteTaken> for PlannerSettings {
    async fn handle(
        &self,
        tx: &mut Transaction,
        _: &Received<NoteTaken>,
    ) -> Result<(), HandlerError> {
        self.report(tx).await;
        Ok(())
    }
}

#[tokio::test]
async fn requests_and_handlers_keep_the_planner_settings_of_their_role() {
    let nats = Nats::start().await.unwrap();
    let (config, http, admin) = config(&nats).await;
    let (sender, mut reports) = unbounded_channel();
    let (in_request, in_handler) = (PlannerSettings(sender.clone()), PlannerSettings(sender));
    let take_note = async move |State(state): State<AppState>| {
        let mut tx = state.outbox.begin(&EventContext::new("test")).await?;
        in_request.report(&mut tx).await;
        tx.append(Uuid::now_v7(), 1, &NoteTaken)?;
        Ok::<_, Problem>(tx.commit().await?)
    };
    let service = Service::new("notes", "1.2.3")
        .with_stream(stream("NOTES"))
        .with_routes(|state| {
            OpenApiRouter::new()
                .route("/notes", post(take_note))
                .with_state(state.clone())
        })
        .with_consumer(Subscription::new(stream("NOTES"), "reader"), |_| {
            Handlers::new().on(in_handler).ignoring(&[])
        });
    let check = async {
        wait_until_ready(&admin).await;
        http_client().post(http + "/notes").send().await.unwrap();
        for place in ["request", "handler"] {
            let changed = tokio::time::timeout(WAIT_TIMEOUT, reports.recv()).await;
            assert_eq!(changed.unwrap(), Some(Vec::new()), "in the {place}");
        }
    };
    tokio::select! {
        ended = service.serve(config) => panic!("the service has ended: {ended:?}"),
        () = check => {}
    }
}

#[tokio::test]
async fn a_second_call_of_with_routes_adds_its_routes() {
    let nats = Nats::start().await.unwrap();
    let (config, http, admin) = config(&nats).await;
    let service = publisher("notes", stream("NOTES"))
        .with_routes(|_| OpenApiRouter::new().route("/webhooks/mail", post(async || ())));
    let check = async {
        wait_until_ready(&admin).await;
        for path in ["/notes", "/webhooks/mail"] {
            let response = http_client().post(format!("{http}{path}")).send().await;
            assert_eq!(response.unwrap().status(), 200, "{path}");
        }
    };
    tokio::select! {
        ended = service.serve(config) => panic!("the service has ended: {ended:?}"),
        () = check => {}
    }
}

#[tokio::test]
async fn no_route_is_public_because_of_its_path() {
    const PATHS: [&str; 3] = ["/webhooks/endpoints", "/docs", "/openapi.json"];
    let nats = Nats::start().await.unwrap();
    let issuer = Issuer::start();
    let flags = issuer
        .settings()
        .map(|(name, value)| format!("--{}={value}", name.to_lowercase().replace('_', "-")));
    let (config, http, admin) =
        config_with(&nats, &format!("127.0.0.1:{}", free_port()), &flags).await;
    let routes = PATHS.iter().fold(OpenApiRouter::new(), |routes, path| {
        routes.route(path, post(async || ()))
    });
    let service = publisher("notes", stream("NOTES")).with_routes(|_| routes);
    let check = async {
        wait_until_ready(&admin).await;
        for path in PATHS {
            let response = http_client().post(format!("{http}{path}")).send().await;
            assert_eq!(response.unwrap().status(), 401, "{path}");
        }
        let document = http_client()
            .get(format!("{http}/openapi.json"))
            .send()
            .await;
        assert_eq!(document.unwrap().status(), 200);
    };
    tokio::select! {
        ended = service.serve(config) => panic!("the service has ended: {ended:?}"),
        () = check => {}
    }
}

#[tokio::test]
async fn a_call_that_cannot_add_stops_the_start() {
    let nats = Nats::start().await.unwrap();
    let notes = || publisher("notes", stream("NOTES"));
    let no_handlers = |_: &AppState| Handlers::new();
    for (service, problem) in [
        (notes().with_stream(stream("MEMOS")), "is called twice"),
        (
            notes()
                .with_timeouts(no_handlers)
                .with_timeouts(no_handlers),
            "register all timeout handlers together",
        ),
    ] {
        let (config, ..) = config(&nats).await;
        let ended = tokio::time::timeout(WAIT_TIMEOUT, service.serve(config)).await;
        let error = ended.expect(problem).unwrap_err();
        assert!(error.to_string().contains(problem), "{error}");
    }
}
