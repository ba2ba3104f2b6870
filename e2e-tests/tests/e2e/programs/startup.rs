//! Startup validation of streams and durables.

use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer, stream};
use e2e_tests::{Api, Service};
use futures::future::join_all;
use test_support::{Nats, Postgres, eventually, http_client};

use crate::support::WAIT_TIMEOUT;

async fn order_service(nats: &Nats, settings: &[(&str, &str)]) -> Service {
    let database = Postgres::shared()
        .await
        .unwrap()
        .create_database("orders")
        .await
        .unwrap();
    let needed = [("DATABASE_URL", &*database), ("NATS_URL", nats.url())];
    Service::start("order-service", &[&needed, settings].concat())
        .await
        .unwrap()
}

/// Waits until readiness fails with a reason that contains `line`, while orders are taken.
async fn await_unready_reason(service: &Service, line: &str) {
    let http = http_client();
    eventually(
        WAIT_TIMEOUT,
        &format!("readiness says: {line}"),
        async || {
            let ready = http
                .get(service.admin_url("/health/status"))
                .send()
                .await
                .map_err(|error| error.to_string())?;
            let status = ready.status().as_u16();
            let text = ready.text().await.map_err(|error| error.to_string())?;
            if status == 503 && text.contains(line) {
                Ok(())
            } else {
                Err(text)
            }
        },
    )
    .await;
    // On a new connection, the service first checks whether its outbox lacks an event of the
    // stream.
    let body = serde_json::json!({"customer_id": uuid::Uuid::new_v4(), "total": {"amount": 1, "currency": "EUR"}});
    eventually(WAIT_TIMEOUT, "orders are taken", async || {
        let response = http
            .post(service.url("/orders"))
            .json(&body)
            .send()
            .await
            .map_err(|error| error.to_string())?;
        if response.status() == 201 {
            Ok(())
        } else {
            Err(response.status().to_string())
        }
    })
    .await;
}

fn orders_stream() -> stream::Config {
    stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["orders.*".into()],
        discard: stream::DiscardPolicy::New,
        max_age: Duration::from_secs(7 * 86_400),
        ..Default::default()
    }
}

async fn nothing_is_published(jetstream: &jetstream::Context) {
    let mut stream = jetstream.get_stream("ORDERS").await.unwrap();
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_secs(1) {
        assert_eq!(
            stream.info().await.unwrap().state.messages,
            0,
            "the relay has stopped"
        );
        // The relay has a second in which to publish, and must not.
        tokio::time::sleep(Duration::from_millis(50)).await;
    }
}

async fn the_order_is_published(jetstream: &jetstream::Context) {
    let mut stream = jetstream.get_stream("ORDERS").await.unwrap();
    eventually(
        WAIT_TIMEOUT,
        "the order is published",
        async || match stream.info().await.unwrap().state.messages {
            0 => Err(()),
            _ => Ok(()),
        },
    )
    .await;
}

#[tokio::test]
async fn a_stream_that_would_lose_events_is_refused_until_it_is_fixed() {
    let misconfigured = [
        (
            stream::Config {
                discard: stream::DiscardPolicy::Old,
                max_messages: 1000,
                ..orders_stream()
            },
            "discard is old, must be new",
        ),
        (
            stream::Config {
                max_age: Duration::from_secs(3600),
                ..orders_stream()
            },
            "max_age is 1h, which is shorter than STREAM_MAX_AGE (7days)",
        ),
        (
            stream::Config {
                subjects: vec!["orders.OrderCreated".into()],
                ..orders_stream()
            },
            r#"subjects are [\"orders.OrderCreated\"], must contain orders.*"#,
        ),
        (
            stream::Config {
                max_messages_per_subject: 5,
                ..orders_stream()
            },
            "max_msgs_per_subject is 5, must be -1",
        ),
        (
            stream::Config {
                retention: stream::RetentionPolicy::Interest,
                ..orders_stream()
            },
            "retention is interest, must be limits",
        ),
        (
            stream::Config {
                storage: stream::StorageType::Memory,
                ..orders_stream()
            },
            "storage is memory, must be file",
        ),
        (
            stream::Config {
                no_ack: true,
                ..orders_stream()
            },
            "no_ack is true, must be false",
        ),
        (
            stream::Config {
                persist_mode: Some(stream::PersistenceMode::Async),
                ..orders_stream()
            },
            "persist_mode is async, must be default",
        ),
        (
            stream::Config {
                subject_transform: Some(stream::SubjectTransform {
                    source: "orders.*".into(),
                    destination: "sold.{{wildcard(1)}}".into(),
                }),
                ..orders_stream()
            },
            "subject_transform is set, must be unset",
        ),
        (
            stream::Config {
                sources: Some(vec![stream::Source {
                    name: "OTHER".into(),
                    ..Default::default()
                }]),
                ..orders_stream()
            },
            "sources is set, must be unset",
        ),
        (
            stream::Config {
                subject_delete_marker_ttl: Some(Duration::from_secs(60)),
                allow_message_ttl: true,
                allow_rollup: true,
                ..orders_stream()
            },
            "subject_delete_marker_ttl is set, must be unset",
        ),
    ];
    join_all(misconfigured.into_iter().map(async |(config, line)| {
        let nats = Nats::start().await.unwrap();
        let jetstream = nats.jetstream().await.unwrap();
        jetstream.create_stream(config).await.unwrap();
        let service = order_service(&nats, &[]).await;
        await_unready_reason(&service, &format!("stream ORDERS: {line}")).await;
        nothing_is_published(&jetstream).await;

        // Some things the broker never changes.
        if jetstream.update_stream(orders_stream()).await.is_err() {
            jetstream.delete_stream("ORDERS").await.unwrap();
        }
        // The service checks the stream again soon, even without a new connection.
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        the_order_is_published(&jetstream).await;
    }))
    .await;
}

#[tokio::test]
async fn a_stream_that_becomes_misconfigured_is_refused_at_the_next_connection() {
    let nats = Nats::start().await.unwrap();
    let service = order_service(&nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let misconfigured = stream::Config {
        discard: stream::DiscardPolicy::Old,
        max_messages: 1000,
        ..orders_stream()
    };
    jetstream.update_stream(misconfigured).await.unwrap();
    nats.stop().await.unwrap();
    nats.restart().await.unwrap();
    await_unready_reason(&service, "discard is old, must be new").await;
    let jetstream = nats.jetstream().await.unwrap();
    nothing_is_published(&jetstream).await;
    jetstream.update_stream(orders_stream()).await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    the_order_is_published(&jetstream).await;
}

#[tokio::test]
async fn the_stream_of_the_other_service_is_waited_for() {
    let postgres = Postgres::shared().await.unwrap();
    let nats = Nats::start().await.unwrap();
    let mut settings = [
        (
            "DATABASE_URL",
            postgres.create_database("payments").await.unwrap(),
        ),
        ("NATS_URL", nats.url().into()),
    ];
    let start = async |name: &str, settings: &[(&str, String)]| {
        let settings: Vec<(&str, &str)> = settings
            .iter()
            .map(|(variable, value)| (*variable, &**value))
            .collect();
        let service = Service::start(name, &settings).await.unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        service
    };
    let payments = start("payment-service", &settings).await;
    eventually(
        WAIT_TIMEOUT,
        "the log names the missing stream",
        async || {
            if payments.log().contains("stream ORDERS does not exist") {
                Ok(())
            } else {
                Err(payments.log_tail())
            }
        },
    )
    .await;
    settings[0].1 = postgres.create_database("orders").await.unwrap();
    let orders = start("order-service", &settings).await;
    let api = Api::new(&orders, &payments);
    let order = api.place(uuid::Uuid::new_v4(), 100, "EUR").await.unwrap();
    eventually(WAIT_TIMEOUT, "it is paid", async || {
        let order = api
            .order(order.id)
            .await
            .map_err(|error| error.to_string())?;
        if order.status == "paid" {
            Ok(())
        } else {
            Err(order.status)
        }
    })
    .await;
}

#[tokio::test]
async fn the_services_own_durable_is_brought_up_to_date() {
    let nats = Nats::start().await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let payments = stream::Config {
        name: "PAYMENTS".into(),
        subjects: vec!["payments.*".into()],
        ..orders_stream()
    };
    let stream = jetstream.create_stream(payments).await.unwrap();
    let other = consumer::pull::Config {
        durable_name: Some("order-service".into()),
        ack_wait: Duration::from_secs(1),
        metadata: [("outbox-core.managed".into(), "true".into())].into(),
        max_deliver: 3,
        filter_subject: "payments.PaymentCaptured".into(),
        // Each of these would keep events or their contents from the service.
        headers_only: true,
        max_batch: 1,
        max_bytes: 1,
        max_expires: Duration::from_millis(1),
        inactive_threshold: Duration::from_secs(3600),
        sample_frequency: 100,
        backoff: vec![Duration::from_secs(1), Duration::from_secs(3600)],
        ..Default::default()
    };
    stream.create_consumer(other).await.unwrap();
    let service = order_service(&nats, &[("CONSUMER_ACK_WAIT", "45s")]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    eventually(
        WAIT_TIMEOUT,
        "the consumer is as it should be",
        async || {
            let config = stream.consumer_info("order-service").await.unwrap().config;
            let found = (
                config.ack_wait.as_secs(),
                config.max_deliver,
                config.filter_subject,
                config.headers_only,
            );
            if found == (45, -1, "payments.*".to_owned(), false) {
                Ok(())
            } else {
                Err(found)
            }
        },
    )
    .await;
}
