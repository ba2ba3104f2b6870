//! During a broker outage, orders are accepted. Their events are published afterwards.

use std::time::{Duration, Instant};

use async_nats::jetstream;
use e2e_tests::{DURABLES, MockGateway, Pair, PairBuilder, Reply, Service};
use test_support::eventually;
use test_support::processes::{await_readiness, get_admin};
use test_support::rows::count;
use test_support::sql::query_values;

use crate::support::WAIT_TIMEOUT;
use crate::support::health::{await_healthy, await_unhealthy};
use crate::support::load::{
    assert_no_failed_attempts, await_more_paid_orders, single_attempt_pair, under_load,
};

/// Several times the longest wait of any retry and of a publish.
const OUTAGE_DURATION: Duration = Duration::from_secs(15);

/// Log length and memory use.
struct Footprint {
    lines: usize,
    kilobytes: i64,
}

impl Footprint {
    async fn of(service: &Service) -> Self {
        // Without procfs, memory use counts as zero.
        let status = std::fs::read_to_string(format!("/proc/{}/status", service.pid().await))
            .unwrap_or_default();
        let resident = status
            .lines()
            .find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        let kilobytes = resident.map_or(0, |number| number.parse().expect("it is a number"));
        Self {
            lines: service.log().lines().count(),
            kilobytes,
        }
    }
}

/// Services that notice an outage soon. Small batches get their acks in time on a busy machine too.
fn short_timeout_pair() -> PairBuilder {
    single_attempt_pair()
        .setting("RELAY_PUBLISH_TIMEOUT", "2s")
        .setting("RELAY_BATCH", "50")
}

/// Runs load through an ongoing outage, which `recover` ends.
async fn assert_survives_outage(pair: &Pair, recover: impl Future<Output = ()>) {
    let services = [&pair.orders[0], &pair.payments[0]];
    let (placed, ()) = under_load(pair, async {
        for service in services {
            await_unhealthy(service, "broker").await;
        }
        let mut before = Vec::new();
        for service in services {
            before.push(Footprint::of(service).await);
        }
        let started_at = Instant::now();
        while started_at.elapsed() < OUTAGE_DURATION {
            for service in services {
                let health = get_admin(service, "/health/status").await;
                assert!(
                    health.status == 503 && health.json()["reasons"]["broker"].is_string(),
                    "{health:?}"
                );
                let ready = get_admin(service, "/health/ready").await;
                assert_eq!(
                    ready.status, 200,
                    "a balancer keeps sending requests: {ready:?}"
                );
            }
            // Both responses must stay the same for the whole outage.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for (service, before) in services.into_iter().zip(before) {
            let now = Footprint::of(service).await;
            let lines = now.lines - before.lines;
            let kilobytes = now.kilobytes - before.kilobytes;
            println!(
                "{}: {lines} lines, {kilobytes} kB more of {}",
                service.name(),
                now.kilobytes
            );
            assert!(
                lines <= 10,
                "{lines} lines in {OUTAGE_DURATION:?}\n{}",
                service.log_tail()
            );
            assert!(
                kilobytes < 4 * 1024,
                "{kilobytes} kB more than {}",
                before.kilobytes
            );
        }
        eventually(WAIT_TIMEOUT, "a backlog waits without leases", async || {
            let waiting = count(&pair.orders_db, "published_at IS NULL AND lease_id IS NULL").await;
            if waiting > 100 { Ok(()) } else { Err(waiting) }
        })
        .await;
        recover.await;
    })
    .await;
    assert_eq!(
        placed.rejections, 0,
        "the service takes orders without the broker"
    );
    await_healthy(pair).await;
    pair.assert_guarantees(&placed.orders).await;
    assert_no_failed_attempts(pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_long_broker_outage_from_the_start_costs_no_event_an_attempt() {
    let pair = short_timeout_pair().own_servers().start().await;
    // Simulate a first start.
    let services = [&pair.orders[0], &pair.payments[0]];
    for service in services {
        service.kill().await.unwrap();
    }
    let jetstream = pair.nats.jetstream().await.unwrap();
    for stream in ["ORDERS", "PAYMENTS"] {
        jetstream.delete_stream(stream).await.unwrap();
    }
    pair.nats.stop().await.unwrap();
    for service in services {
        service.restart().await.unwrap();
    }
    // A process is unready for the two seconds in which it tries to ask the other instances.
    for service in services {
        await_readiness(service, 200, "").await;
    }
    assert_survives_outage(&pair, async { pair.nats.restart().await.unwrap() }).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_broker_that_is_silent_for_long_costs_no_event_an_attempt() {
    let pair = short_timeout_pair()
        // In-flight messages are redelivered after this time.
        .setting("CONSUMER_ACK_WAIT", "5s")
        .own_servers()
        .start()
        .await;
    // Before the orders, because half a batch with acks is no outage for the other half.
    pair.nats.freeze().await.unwrap();
    assert_survives_outage(&pair, async { pair.nats.thaw().await.unwrap() }).await;
}

async fn await_all_acked(jetstream: &jetstream::Context) {
    for (stream, durable) in DURABLES {
        eventually(WAIT_TIMEOUT, &format!("{durable} is done"), async || {
            let stream = jetstream.get_stream(stream).await?;
            let info = stream.consumer_info(durable).await?;
            let has_all = info.delivered.consumer_sequence >= stream.cached_info().state.messages;
            anyhow::ensure!(has_all && info.num_ack_pending == 0, "{info:?}");
            Ok(())
        })
        .await;
    }
}

/// Both services' rows, except `processed_events`.
async fn snapshot(pair: &Pair) -> Vec<String> {
    let mut rows = Vec::new();
    for (db, table) in [
        (&pair.orders_db, "orders"),
        (&pair.orders_db, "outbox_events"),
        (&pair.orders_db, "inbox_sequences"),
        (&pair.orders_db, "parked_events"),
        (&pair.orders_db, "dead_letters"),
        (&pair.payments_db, "payments"),
        (&pair.payments_db, "outbox_events"),
        (&pair.payments_db, "inbox_sequences"),
        (&pair.payments_db, "parked_events"),
        (&pair.payments_db, "dead_letters"),
    ] {
        let sql = format!("SELECT row::text FROM {table} row ORDER BY 1");
        rows.extend(query_values::<String>(db, &sql).await);
    }
    rows
}

#[tokio::test]
async fn a_full_redelivery_to_cleaned_inboxes_changes_nothing() {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let pair = single_attempt_pair()
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url())
        .start()
        .await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let (placed, ()) = under_load(&pair, await_more_paid_orders(&pair)).await;
    pair.assert_guarantees(&placed.orders).await;
    await_all_acked(&jetstream).await;
    let before = snapshot(&pair).await;
    let calls = gateway.calls().len();

    for (db, (stream, durable)) in std::iter::zip([&pair.payments_db, &pair.orders_db], DURABLES) {
        let cleaned = sqlx::query("DELETE FROM processed_events")
            .execute(db)
            .await
            .unwrap();
        assert!(cleaned.rows_affected() >= placed.orders.len() as u64);
        jetstream
            .delete_consumer_from_stream(durable, stream)
            .await
            .unwrap();
    }
    await_all_acked(&jetstream).await;
    assert_eq!(snapshot(&pair).await, before);
    assert_eq!(gateway.calls().len(), calls, "no gateway is called");
}
