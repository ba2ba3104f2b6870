//! Startup validation of streams and durables.

use std::time::{Duration, Instant};

use async_nats::jetstream::{self, consumer, stream};
use futures::future::join_all;
use test_support::processes::{await_admin, await_log_line, await_reason};
use test_support::requests::try_send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{Nats, Service, TEMPLATE, await_eq, http_client};

use crate::{LONG_DRAIN, put_parcel, start_template, stop_and_read_log};

/// Waits until `/health/status` fails with a reason that contains `line`, while parcels are taken.
async fn await_unhealthy_reason(service: &Service, line: &str) {
    let http = http_client();
    await_reason(service, line).await;
    // On a new connection, the service first checks whether its outbox lacks an event of the
    // stream.
    let put = async || {
        Some(
            try_send(put_parcel(&http, &service.url("")))
                .await
                .ok()?
                .status,
        )
    };
    await_eq("parcels are taken", Some(201), put).await;
}

fn parcels_stream() -> stream::Config {
    stream::Config {
        name: "PARCELS".into(),
        subjects: vec!["parcels.*".into()],
        discard: stream::DiscardPolicy::New,
        max_age: Duration::from_secs(7 * 86_400),
        ..Default::default()
    }
}

async fn nothing_is_published(jetstream: &jetstream::Context) {
    let mut stream = jetstream.get_stream("PARCELS").await.unwrap();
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

async fn the_parcel_is_published(jetstream: &jetstream::Context) {
    let mut stream = jetstream.get_stream("PARCELS").await.unwrap();
    await_eq("the parcel is published", false, async || {
        stream.info().await.unwrap().state.messages == 0
    })
    .await;
}

#[tokio::test]
async fn a_stream_that_would_lose_events_is_refused_until_it_is_fixed() {
    let misconfigured = [
        (
            stream::Config {
                discard: stream::DiscardPolicy::Old,
                max_messages: 1000,
                ..parcels_stream()
            },
            "discard is old, must be new",
        ),
        (
            stream::Config {
                subjects: vec!["parcels.ParcelPacked".into()],
                ..parcels_stream()
            },
            r#"subjects are [\"parcels.ParcelPacked\"], must contain parcels.*"#,
        ),
        (
            stream::Config {
                max_messages_per_subject: 5,
                ..parcels_stream()
            },
            "max_msgs_per_subject is 5, must be -1",
        ),
        (
            stream::Config {
                retention: stream::RetentionPolicy::Interest,
                ..parcels_stream()
            },
            "retention is interest, must be limits",
        ),
        (
            stream::Config {
                storage: stream::StorageType::Memory,
                ..parcels_stream()
            },
            "storage is memory, must be file",
        ),
        (
            stream::Config {
                no_ack: true,
                ..parcels_stream()
            },
            "no_ack is true, must be false",
        ),
        (
            stream::Config {
                persist_mode: Some(stream::PersistenceMode::Async),
                ..parcels_stream()
            },
            "persist_mode is async, must be default",
        ),
        (
            stream::Config {
                subject_transform: Some(stream::SubjectTransform {
                    source: "parcels.*".into(),
                    destination: "sold.{{wildcard(1)}}".into(),
                }),
                ..parcels_stream()
            },
            "subject_transform is set, must be unset",
        ),
        (
            stream::Config {
                sources: Some(vec![stream::Source {
                    name: "OTHER".into(),
                    ..Default::default()
                }]),
                ..parcels_stream()
            },
            "sources is set, must be unset",
        ),
        (
            stream::Config {
                subject_delete_marker_ttl: Some(Duration::from_secs(60)),
                allow_message_ttl: true,
                allow_rollup: true,
                ..parcels_stream()
            },
            "subject_delete_marker_ttl is set, must be unset",
        ),
    ];
    join_all(misconfigured.into_iter().map(async |(config, line)| {
        let nats = Nats::start().await.unwrap();
        let jetstream = nats.jetstream().await.unwrap();
        jetstream.create_stream(config).await.unwrap();
        let service = start_template(&nats, &[]).await;
        await_unhealthy_reason(&service, &format!("stream PARCELS: {line}")).await;
        nothing_is_published(&jetstream).await;

        // Some things the broker never changes.
        if jetstream.update_stream(parcels_stream()).await.is_err() {
            jetstream.delete_stream("PARCELS").await.unwrap();
        }
        // The service checks the stream again soon, even without a new connection.
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        the_parcel_is_published(&jetstream).await;
    }))
    .await;
}

#[tokio::test]
async fn a_stream_that_becomes_misconfigured_is_refused_at_the_next_connection() {
    let nats = Nats::start().await.unwrap();
    let service = start_template(&nats, &[]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let misconfigured = stream::Config {
        discard: stream::DiscardPolicy::Old,
        max_messages: 1000,
        ..parcels_stream()
    };
    jetstream.update_stream(misconfigured).await.unwrap();
    nats.stop().await.unwrap();
    nats.restart().await.unwrap();
    await_unhealthy_reason(&service, "discard is old, must be new").await;
    let jetstream = nats.jetstream().await.unwrap();
    nothing_is_published(&jetstream).await;
    jetstream.update_stream(parcels_stream()).await.unwrap();
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    the_parcel_is_published(&jetstream).await;
}

#[tokio::test]
async fn a_deploy_raises_the_streams_age_where_it_may_and_shows_each_other_difference() {
    let raised = [
        ("STREAM_MAX_AGE", "90d"),
        ("STREAM_MAX_BYTES", "4000000"),
        ("STREAM_DUPLICATE_WINDOW", "10m"),
        ("STREAM_REPLICAS", "3"),
    ];
    let lowered = [
        ("STREAM_MAX_AGE", "1d"),
        ("STREAM_MAX_BYTES", "500000"),
        ("STREAM_DUPLICATE_WINDOW", "1m"),
    ];
    let may_not_update = r#"
        authorization { users: [{user: service, permissions: {publish: {deny: "$JS.API.STREAM.UPDATE.*"}}}] }
        no_auth_user: service"#;
    let deploys = [
        (
            &raised[..],
            "",
            90,
            "--max-bytes 4MB --dupe-window 600s --replicas 3",
        ),
        (
            &raised[..1],
            may_not_update,
            7,
            "--max-age 7776000s --max-bytes=-1",
        ),
        (
            &lowered,
            "",
            7,
            "--max-age 86400s --max-bytes 1MB --dupe-window 60s",
        ),
    ];
    join_all(deploys.map(async |(settings, permissions, days, flags)| {
        let nats = Nats::start_with(permissions).await.unwrap();
        let jetstream = nats.jetstream().await.unwrap();
        let config = stream::Config {
            max_bytes: 2_000_000,
            ..parcels_stream()
        };
        let before = jetstream.create_stream(config).await.unwrap();
        let service = start_template(&nats, &[settings, &[LONG_DRAIN]].concat()).await;
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        let put = put_parcel(&http_client(), &service.url(""));
        assert_eq!(put.send().await.unwrap().status(), 201);
        the_parcel_is_published(&jetstream).await;

        let cure = format!("nats stream edit PARCELS {flags}");
        await_admin(&service, "/health/status", |it| it.body.contains(&cure)).await;
        let log = stop_and_read_log(&service).await;
        assert_eq!(log.matches(&cure).count(), 1, "{log}");
        let expected = stream::Config {
            max_age: Duration::from_hours(days * 24),
            ..before.cached_info().config.clone()
        };
        assert_eq!(before.get_info().await.unwrap().config, expected);
    }))
    .await;
}

#[tokio::test]
async fn only_an_age_that_somebody_has_set_changes_a_stream() {
    for (setting, before, after, line) in [
        ("", 1, 1, "--max-age 604800s --dupe-window"),
        ("", 90, 90, "nats stream edit PARCELS --dupe-window"),
        ("7d", 1, 7, "raised the stream's max_age"),
    ] {
        let nats = Nats::start().await.unwrap();
        let config = stream::Config {
            max_age: Duration::from_hours(before * 24),
            duplicate_window: Duration::from_secs(300),
            ..parcels_stream()
        };
        let stream = nats
            .jetstream()
            .await
            .unwrap()
            .create_stream(config)
            .await
            .unwrap();

        let service = start_template(&nats, &[("STREAM_MAX_AGE", setting)]).await;

        await_log_line(&service, &[line]).await;
        let max_age = stream.get_info().await.unwrap().config.max_age;
        assert_eq!(max_age, Duration::from_hours(after * 24));
    }
}

#[tokio::test]
async fn the_services_own_durable_is_brought_up_to_date() {
    let nats = Nats::start().await.unwrap();
    let jetstream = nats.jetstream().await.unwrap();
    let samples = stream::Config {
        name: "SAMPLES".into(),
        subjects: vec!["samples.*".into()],
        ..parcels_stream()
    };
    let stream = jetstream.create_stream(samples).await.unwrap();
    let other = consumer::pull::Config {
        durable_name: Some(TEMPLATE.into()),
        ack_wait: Duration::from_secs(1),
        metadata: [("outbox-core.managed".into(), "true".into())].into(),
        max_deliver: 3,
        filter_subject: "samples.SampleTaken".into(),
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
    let service = start_template(&nats, &[("CONSUMER_ACK_WAIT", "45s")]).await;
    service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let expected = (45, -1, "samples.*".to_owned(), false);
    await_eq("the consumer is as it should be", expected, async || {
        let config = stream.consumer_info(TEMPLATE).await.unwrap().config;
        (
            config.ack_wait.as_secs(),
            config.max_deliver,
            config.filter_subject,
            config.headers_only,
        )
    })
    .await;
}
