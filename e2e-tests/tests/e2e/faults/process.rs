//! Clock skew, freezes, shutdown under load and panics.

use std::path::PathBuf;
use std::time::{Duration, Instant};

use e2e_tests::{Pair, Service};
use outbox_core::db::write_source;
use serde_json::Value;
use sqlx::{ConnectOptions, Connection, PgConnection};
use test_support::processes::{await_admin, await_metric, get_admin};
use test_support::rows::count;
use test_support::sql::run_with;
use test_support::things::TestOutbox;
use test_support::{Nats, assert_contains, await_eq, http_client};
use time::OffsetDateTime;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use uuid::Uuid;

use crate::support::WAIT_TIMEOUT;
use crate::support::http::{connect, order_of, post_order, raw_post, try_send};
use crate::support::load::{Clients, assert_no_failed_attempts, single_attempt_pair, under_load};

fn libfaketime() -> Option<PathBuf> {
    let folders = std::fs::read_dir("/usr/lib")
        .ok()?
        .flatten()
        .map(|entry| entry.path());
    let libraries = folders.map(|folder| folder.join("faketime/libfaketimeMT.so.1"));
    libraries
        .chain(["/usr/lib64/faketime/libfaketimeMT.so.1".into()])
        .find(|library| library.exists())
}

/// The clock skew of the process that generated `id`.
fn minutes_ahead(id: Uuid) -> i64 {
    let (seconds, _) = id.get_timestamp().expect("it is of version 7").to_unix();
    (seconds as i64 - OffsetDateTime::now_utc().unix_timestamp()) / 60
}

#[tokio::test]
#[ignore = "needs faketime"]
async fn processes_whose_clocks_differ_by_twenty_minutes_keep_the_guarantees() {
    let libfaketime = libfaketime().expect("install the package `faketime`");
    let settings = [
        (
            "LD_PRELOAD",
            libfaketime.to_str().expect("the path is UTF-8"),
        ),
        // Only what the clock shows is wrong, not how fast it runs.
        ("FAKETIME_DONT_FAKE_MONOTONIC", "1"),
        // Short enough that leases run out, are renewed and are taken over.
        ("RELAY_LEASE", "2s"),
        ("RELAY_PUBLISH_TIMEOUT", "1s"),
        ("RELAY_BATCH", "10"),
        ("CONSUMER_ACK_WAIT", "2s"),
        ("CONSUMER_PREFETCH", "10"),
    ];
    let mut builder = single_attempt_pair().setting("FAKETIME", "+10m");
    for (variable, value) in settings {
        builder = builder.setting(variable, value);
    }
    let mut pair = builder
        .payment_setting("GATEWAY_TIMEOUT", "1s")
        .start()
        .await;
    for (name, database) in [
        ("order-service", pair.orders_url.clone()),
        ("payment-service", pair.payments_url.clone()),
    ] {
        let needed = [
            ("DATABASE_URL", &*database),
            ("NATS_URL", pair.nats.url()),
            ("FAKETIME", "-10m"),
            ("GATEWAY_TIMEOUT", "1s"),
        ];
        let needed = &needed[..if name == "payment-service" { 4 } else { 3 }];
        let service = Service::start(name, &[needed, &settings].concat())
            .await
            .unwrap();
        service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        if name == "order-service" {
            pair.orders.push(service)
        } else {
            pair.payments.push(service)
        }
    }
    let (placed, ()) = under_load(&pair, async {
        for service in pair.orders.iter().chain(&pair.payments).cycle().take(8) {
            // Longer than a lease, and what it holds is taken over.
            service.freeze().await.unwrap();
            tokio::time::sleep(Duration::from_millis(2_500)).await;
            service.thaw().await.unwrap();
        }
    })
    .await;
    pair.assert_guarantees(&placed.orders).await;
    for service in pair.orders.iter().chain(&pair.payments) {
        let metrics = get_admin(service, "/metrics").await.body;
        assert!(
            metrics.contains("outbox_published_total{"),
            "{} has had its share: {metrics}",
            service.name()
        );
    }
    let mut clocks: Vec<i64> = placed.orders.iter().map(|id| minutes_ahead(*id)).collect();
    clocks.sort_unstable();
    assert!(
        clocks[0] <= -9 && clocks[clocks.len() - 1] >= 8,
        "from {} to {}",
        clocks[0],
        clocks[clocks.len() - 1]
    );
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_relay_frozen_beyond_its_lease_changes_nothing_when_it_wakes() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    write_source(&outbox.db, &outbox.name).await.unwrap();
    let database = outbox.db.connect_options().to_url_lossy().to_string();
    let relay = async |more: &[(&str, &str)]| {
        let timing = [("RELAY_LEASE", "2s"), ("RELAY_PUBLISH_TIMEOUT", "1s")];
        let settings = [
            &timing[..],
            &[("DATABASE_URL", &database), ("NATS_URL", nats.url())],
            more,
        ]
        .concat();
        let relay = Service::start("outbox-relay", &settings).await.unwrap();
        relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
        relay
    };
    // It freezes when it has published what it holds, and before it marks it.
    let frozen = relay(&[("CRASH_AT", "relay.after_ack:1:freeze")]).await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=20, "ThingHappened").await;
    let mut stream = outbox.broker_stream().await;
    await_eq("it has published them", 20, async || {
        stream.info().await.unwrap().state.messages
    })
    .await;
    let _other = relay(&[]).await;
    outbox.await_all_published().await;
    let published = outbox.rows().await;

    frozen.thaw().await.unwrap();
    await_metric(&frozen, "outbox_lost_leases_total 20").await;
    assert_eq!(outbox.rows().await, published);
    assert_eq!(outbox.published_of(id).await, (1..=20).collect::<Vec<_>>());
}

/// Opens connections with incomplete requests, one of them half-closed.
async fn half_open_connections(service: &Service) -> Vec<TcpStream> {
    let request = raw_post(order_of(Uuid::new_v4()).to_string().as_bytes(), "");
    let mut connections = Vec::new();
    for sent in [0, 40, request.len() / 2, request.len() - 1] {
        let mut stream = connect(service.http_address()).await;
        stream.write_all(&request[..sent]).await.unwrap();
        connections.push(stream);
    }
    let mut stream = connect(service.http_address()).await;
    stream.write_all(&request[..40]).await.unwrap();
    stream.shutdown().await.unwrap();
    connections.push(stream);
    connections
}

#[tokio::test]
#[ignore = "long drill"]
async fn services_stopped_mid_work_leave_no_lease_behind() {
    const GRACE: Duration = Duration::from_secs(4);
    // What a stopped process held would be missed for an hour.
    let pair = single_attempt_pair()
        .setting("SHUTDOWN_GRACE", "4s")
        .setting("RELAY_LEASE", "1h")
        .setting("RELAY_BATCH", "20")
        .setting("CONSUMER_ACK_WAIT", "1h")
        .setting("CONSUMER_PREFETCH", "4")
        .start()
        .await;
    let stops = async {
        for round in 0..4 {
            for (service, db) in [
                (&pair.orders[0], &pair.orders_db),
                (&pair.payments[0], &pair.payments_db),
            ] {
                // The service stops at a random moment.
                tokio::time::sleep(Duration::from_millis(fastrand::u64(200..1_000))).await;
                // Without them it has less time to finish, and is told to stop at another moment.
                let connections = if round % 2 == 0 {
                    half_open_connections(service).await
                } else {
                    Vec::new()
                };
                let started_at = Instant::now();
                let status = service.terminate(WAIT_TIMEOUT).await.unwrap();
                assert_eq!(status.code(), Some(0), "{}", service.log_tail());
                assert!(
                    started_at.elapsed() < GRACE,
                    "it took {:?}\n{}",
                    started_at.elapsed(),
                    service.log_tail()
                );
                assert_eq!(count(db, "lease_id IS NOT NULL").await, 0);
                drop(connections);
                service.restart().await.unwrap();
                service.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
            }
        }
    };
    let (placed, ()) = Clients::paced().run(&pair, stops).await;
    // After a minute, a consumer finds by itself what a stopped one has kept.
    let check = tokio::time::timeout(
        Duration::from_secs(45),
        pair.assert_guarantees(&placed.orders),
    );
    check.await.expect("the stopped services have kept nothing");
    assert_no_failed_attempts(&pair).await;
}

async fn assert_exits_on_panic(task: &str, point: &str) {
    let crash_at = format!("{point}:panic");
    let mut pair = Pair::builder()
        .order_setting("CRASH_AT", &crash_at)
        .order_setting("SHUTDOWN_GRACE", "6s")
        .order_setting("DATABASE_LOCK_TIMEOUT", "10s")
        .order_setting("RELAY_LEASE", "3s")
        .order_setting("RELAY_PUBLISH_TIMEOUT", "1s")
        .order_setting("CONSUMER_ACK_WAIT", "3s")
        .start()
        .await;
    let first = pair.place(100, "EUR").await.id;
    pair.await_status(first, "paid").await;
    // A request that waits for this lock keeps the process from ending at once.
    let mut db = PgConnection::connect(&pair.orders_url).await.unwrap();
    let mut tx = db.begin().await.unwrap();
    run_with(
        &mut *tx,
        "SELECT FROM orders WHERE id = $1 FOR UPDATE",
        first,
    )
    .await;
    let service = &pair.orders[0];
    let cancel = tokio::spawn(try_send(
        http_client().post(service.url(&format!("/orders/{first}/cancel"))),
    ));

    let load = async {
        let mut orders = Vec::new();
        while let Ok(response) = try_send(post_order(service, &order_of(Uuid::new_v4()))).await {
            orders.push(response);
        }
        orders
    };
    let (orders, ()) = tokio::join!(load, async {
        await_admin(service, "/health/status", |health| {
            let reason = &health.json()["reasons"][task];
            health.status == 503 && reason.to_string().contains("panic")
        })
        .await;
        let metrics = get_admin(service, "/metrics").await.body;
        assert_contains(
            &metrics,
            &[&format!("process_task_up{{task=\"{task}\"}} 0")],
        );
    });
    tx.commit().await.unwrap();
    // The shutdown is graceful, but the exit code is 1.
    assert_eq!(cancel.await.unwrap().unwrap().status, 200);
    assert_eq!(
        service.wait_for_exit().await.unwrap().code(),
        Some(1),
        "{}",
        service.log_tail()
    );

    pair.orders[0].restart_without_crash_point().await.unwrap();
    pair.orders[0].wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    let id = |response: &Value| response["id"].as_str().unwrap().parse().unwrap();
    let accepted = orders
        .iter()
        .filter(|response| response.status == 201)
        .map(|response| id(&response.json()));
    pair.assert_guarantees(&accepted.chain([first]).collect())
        .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_process_whose_relay_panics_becomes_unhealthy_and_exits_with_an_error() {
    assert_exits_on_panic("relay", "relay.after_claim:3").await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_process_whose_consumer_panics_becomes_unhealthy_and_exits_with_an_error() {
    assert_exits_on_panic("consumer", "consumer.after_fetch:2").await;
}
