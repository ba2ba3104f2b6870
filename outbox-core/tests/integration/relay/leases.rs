//! Leases: a relay keeps its events while it works, and another takes over if it stops or dies.

use std::time::{Duration, Instant};

use outbox_core::Broker;
use outbox_core::config::{RelayConfig, StreamConfig};
use outbox_core::nats::OutboxStream;
use test_support::sql::{query_value, run};
use test_support::things::{TestOutbox, TestRelay, WAIT_TIMEOUT, drain};
use test_support::{Nats, Proxy, await_eq, eventually};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{THING, UNSENDABLE};
use crate::support::{await_blocked, await_count};

#[tokio::test]
async fn a_dead_relay_is_replaced_when_its_lease_expires_and_not_before() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    outbox.lease_to_a_frozen_relay(id, 1, "4s").await;
    let relay = outbox.relay();
    assert_eq!(relay.run_once().await.unwrap().claimed, 0);
    assert!(outbox.state(id, 1).await.is_leased);
    let published = async || relay.run_once().await.unwrap().published;
    await_eq("another relay publishes it", 1, published).await;
}

#[tokio::test]
async fn a_relay_that_lost_its_lease_changes_nothing() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    // One to be marked, one to be failed, and one to be released. One aggregate, so that all wait
    // for the broker.
    let id = Uuid::now_v7();
    outbox.append(id, 1).await;
    outbox.insert(id, 2..=2, UNSENDABLE).await;
    outbox.append(id, 3).await;
    // The relay may start a publish for six seconds, and renews its lease after three.
    let mut config = RelayConfig::default();
    config.publish_timeout = WAIT_TIMEOUT;
    config.lease = WAIT_TIMEOUT + Duration::from_secs(6);
    let broker = outbox.stream().broker().clone();
    let stream = OutboxStream::existing(broker, outbox.name.clone(), WAIT_TIMEOUT);
    let relay = TestRelay::new(outbox.db.clone(), stream, config);

    nats.freeze().await.unwrap();
    let batch = tokio::spawn(async move { relay.run_once().await.unwrap() });
    await_count(&outbox, "lease_id IS NOT NULL", 3).await;
    let open = "SELECT count(*) FROM pg_stat_activity
                WHERE datname = current_database() AND state LIKE 'idle in transaction%'";
    let open: i64 = query_value(&outbox.db, open).await;
    assert_eq!(open, 0, "no transaction waits for the broker");
    // As if its lease had expired and another relay had taken them.
    for sequence in 1..=3 {
        outbox.lease_to_a_frozen_relay(id, sequence, "1h").await;
    }
    let held = outbox.rows().await;
    // Long enough for it to renew its lease, and not for its publish to time out.
    tokio::time::sleep(Duration::from_secs(4)).await;
    nats.thaw().await.unwrap();

    let batch = batch.await.unwrap();
    assert_eq!(
        (
            batch.claimed,
            batch.published,
            batch.failed,
            batch.released,
            batch.taken_over
        ),
        (3, 0, 0, 0, 3)
    );
    assert_eq!(
        outbox.published_of(id).await,
        [1],
        "there was something to be marked"
    );
    assert_eq!(outbox.rows().await, held);
}

#[tokio::test]
async fn a_relay_without_its_lease_starts_no_further_publish() {
    const EVENTS: i64 = 200;
    let nats = Nats::shared().await.unwrap();
    let outbox = TestOutbox::on(nats).await;
    let (url, network) = Proxy::of(nats.url()).await.unwrap();
    let broker = Broker::connect(&url, "things").await.unwrap();
    broker.connected().await.unwrap();
    let timeout = Duration::from_secs(5);
    let stream = OutboxStream::new(
        broker,
        outbox.name.clone(),
        StreamConfig::default(),
        timeout,
    );
    let mut config = RelayConfig::default();
    config.publish_timeout = timeout;
    // Without a renewal, the relay may start publishes for five seconds.
    config.lease = timeout + Duration::from_secs(5);
    let relay = TestRelay::new(outbox.db.clone(), stream, config);
    relay.run_once().await.unwrap();

    // One after the other, they would take 20 seconds.
    outbox.insert(Uuid::now_v7(), 1..=EVENTS, THING).await;
    network.delay(Duration::from_millis(50));
    let batch = tokio::spawn(async move { relay.run_once().await.unwrap() });
    await_count(&outbox, "lease_id IS NOT NULL", EVENTS).await;
    let take_over = "UPDATE outbox_deliveries SET lease_id = gen_random_uuid(), lock_until = now() + interval '1 hour'";
    run(&outbox.db, take_over).await;
    let batch = batch.await.unwrap();
    assert_eq!((batch.published, batch.taken_over), (0, EVENTS as usize));
    assert!(outbox.messages().await.len() < EVENTS as usize / 2);
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_batch_that_outlives_its_lease_renews_it_and_loses_nothing() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    // One aggregate, so that each event waits for the ack of the one before, on a broker that
    // stutters.
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=10_000, THING).await;
    let settings = |config: &mut RelayConfig| {
        config.batch = 10_000;
        config.lease = Duration::from_secs(9);
        config.publish_timeout = Duration::from_secs(3);
    };
    let relay = outbox.relay_with(settings);
    let started = Instant::now();
    let batch = tokio::spawn(async move { (relay.run_once().await.unwrap(), started.elapsed()) });
    while started.elapsed() < Duration::from_secs(11) {
        nats.freeze().await.unwrap();
        tokio::time::sleep(Duration::from_millis(700)).await;
        nats.thaw().await.unwrap();
        // The broker must have run before it freezes again, or the freezes add up to a timeout.
        outbox.broker_stream().await;
        tokio::time::sleep(Duration::from_millis(10)).await;
    }
    let (batch, took) = batch.await.unwrap();
    assert!(
        took > Duration::from_secs(10),
        "the batch must outlive its lease to prove anything"
    );
    assert_eq!(
        (batch.published, batch.taken_over, batch.released),
        (10_000, 0, 0)
    );
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn a_stopped_relay_releases_unsent_events() {
    let outbox = TestOutbox::new().await;
    let id = Uuid::now_v7();
    outbox.insert(id, 1..=10_000, THING).await;
    let stop = CancellationToken::new();
    let relay = outbox.relay_with(|config| {
        config.batch = 10_000;
        config.lease = Duration::from_hours(1);
    });
    let running = tokio::spawn(relay.run(stop.clone()));
    // A release that has waited for a renewal of the lease checks each row again, which takes half
    // a minute with the wrong plan. This transaction stands for such a renewal.
    await_count(&outbox, "lease_id IS NOT NULL", 10_000).await;
    let renewal = "BEGIN; UPDATE outbox_deliveries SET lock_until = lock_until WHERE aggregate_sequence > 4000";
    let renewal = outbox.db.begin_with(renewal).await.unwrap();
    // The first 1,000 are an atomic batch, which the stream may store although its ack comes too
    // late.
    eventually(WAIT_TIMEOUT, "the relay has an ack", async || {
        let mut stream = outbox.broker_stream().await;
        (stream.info().await.unwrap().state.messages > 1_000).ok_or(())
    })
    .await;
    stop.cancel();
    await_blocked(&outbox, "the relay waits for the rows").await;
    renewal.commit().await.unwrap();
    tokio::time::timeout(Duration::from_secs(5), running)
        .await
        .expect("it stops soon")
        .unwrap();
    let published = outbox.count("published_at IS NOT NULL").await;
    assert!((1..10_000).contains(&published), "{published}");
    assert_eq!(outbox.count("lease_id IS NOT NULL").await, 0);
    // Another relay claims the released events at once, and sends nothing twice.
    drain(&outbox.relay_with(|config| config.batch = 10_000)).await;
    let mut stream = outbox.broker_stream().await;
    assert_eq!(stream.info().await.unwrap().state.messages, 10_000);
}

#[tokio::test]
async fn invalid_settings_are_refused_before_the_relay_runs() {
    let outbox = TestOutbox::new().await;
    let mut config = RelayConfig::default();
    config.lease = config.publish_timeout;
    let error = outbox_core::relay::Relay::new(
        outbox_core::Outbox::new(outbox.db.clone()),
        outbox.stream(),
        config,
    )
    .unwrap_err();
    assert!(
        error.to_string().starts_with("relay.lease is 5s"),
        "{error}"
    );
}
