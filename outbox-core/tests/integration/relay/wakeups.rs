//! When the relay claims: wake-ups make it fast, and polling finds every event without them.

use std::time::{Duration, Instant};

use test_support::Nats;
use test_support::sql::query_values;
use test_support::things::{TestOutbox, WAIT_TIMEOUT};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::THING;

#[tokio::test]
async fn a_wakeup_starts_an_idle_relay_at_once() {
    let outbox = TestOutbox::new().await;
    let relay = outbox.relay_with(|config| {
        config.poll_min = Duration::from_hours(1);
        config.poll_max = Duration::from_hours(1);
    });
    let wakeup = relay.wakeup();
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    for sequence in 1..=3 {
        let id = Uuid::now_v7();
        outbox.append(id, sequence).await;
        wakeup.notify();
        outbox.await_all_published().await;
    }
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn after_a_large_claim_the_relay_lingers_despite_wakeups() {
    let nats = Nats::start().await.unwrap();
    let outbox = TestOutbox::on(&nats).await;
    let relay = outbox.relay_with(|config| {
        config.poll_min = Duration::from_hours(1);
        config.poll_max = Duration::from_hours(1);
    });
    let wakeup = relay.wakeup();
    let stop = CancellationToken::new();
    let running = tokio::spawn(relay.run(stop.clone()));
    outbox.append(Uuid::now_v7(), 1).await;
    wakeup.notify();
    outbox.await_all_published().await;

    // Without acks the leases stay, which tell when each claim was.
    nats.freeze().await.unwrap();
    outbox.insert(Uuid::now_v7(), 1..=25, THING).await;
    wakeup.notify();
    let mut claims: Vec<i64> = Vec::new();
    let until = Instant::now() + WAIT_TIMEOUT;
    while claims.len() < 2 {
        assert!(Instant::now() < until, "{claims:?}");
        outbox.append(Uuid::now_v7(), 1).await;
        wakeup.notify();
        let claimed_at =
            "SELECT DISTINCT (extract(epoch FROM lock_until) * 1000)::bigint FROM outbox_deliveries
                          WHERE lock_until IS NOT NULL ORDER BY 1";
        claims = query_values(&outbox.db, claimed_at).await;
    }
    assert!(claims[1] - claims[0] >= 25, "{claims:?}");

    nats.thaw().await.unwrap();
    outbox.await_all_published().await;
    stop.cancel();
    running.await.unwrap();
}

#[tokio::test]
async fn polling_finds_every_event_without_wakeups() {
    let outbox = TestOutbox::new().await;
    let stop = CancellationToken::new();
    let running = tokio::spawn(outbox.quick_relay().run(stop.clone()));
    let id = Uuid::now_v7();
    for sequence in 1..=3 {
        outbox.append(id, sequence).await;
        outbox.await_all_published().await;
    }
    stop.cancel();
    running.await.unwrap();
}
