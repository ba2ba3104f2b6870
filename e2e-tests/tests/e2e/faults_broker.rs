//! The broker is gone for a long time, or refuses everything: the service still takes orders, and its relay
//! publishes them when the broker returns.

use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self, stream};
use e2e_tests::{Pair, PairBuilder, Provider, Reply, Service};
use sqlx::AssertSqlSafe;
use test_support::{eventually, http_client};

use crate::support::WAIT_TIMEOUT;
use crate::support::health::{becomes_ready, becomes_unready};
use crate::support::http::{answers, send};
use crate::support::load::{more_orders_are_paid, no_event_is_blamed, unforgiving, while_orders_come};
use test_support::rows::count;
use test_support::things::remove_stream_limits;

/// Several times the longest wait of any retry and of a publish.
const LONG: Duration = Duration::from_secs(15);

/// What a process has said and taken until now.
struct Footprint {
    lines: usize,
    kilobytes: i64,
}

impl Footprint {
    async fn of(service: &Service) -> Self {
        // Where the system does not tell, nothing can be said of its memory.
        let status = std::fs::read_to_string(format!("/proc/{}/status", service.pid().await)).unwrap_or_default();
        let resident = status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.trim().strip_suffix(" kB"));
        let kilobytes = resident.map_or(0, |number| number.parse().expect("it is a number"));
        Self { lines: service.log().lines().count(), kilobytes }
    }
}

/// Services that notice an outage soon. Small batches get their acks in time on a busy machine too.
fn impatient() -> PairBuilder {
    unforgiving().setting("RELAY_PUBLISH_TIMEOUT", "2s").setting("RELAY_BATCH", "50")
}

/// The broker is away. Orders come for long, and are paid when `back` has brought it back.
async fn waits_in_peace(pair: &Pair, back: impl Future<Output = ()>) {
    let services = [&pair.orders[0], &pair.payments[0]];
    let (placed, ()) = while_orders_come(pair, async {
        for service in services {
            becomes_unready(service, "broker").await;
        }
        let mut before = Vec::new();
        for service in services {
            before.push(Footprint::of(service).await);
        }
        let begun = Instant::now();
        while begun.elapsed() < LONG {
            for service in services {
                let ready = send(http_client().get(service.admin_url("/health/status"))).await;
                assert!(ready.status == 503 && ready.json()["reasons"]["broker"].is_string(), "{ready:?}");
                let serving = send(http_client().get(service.admin_url("/health/ready"))).await;
                assert_eq!(serving.status, 200, "a balancer keeps sending requests: {serving:?}");
            }
            // Readiness stays red for the whole outage.
            tokio::time::sleep(Duration::from_millis(200)).await;
        }
        for (service, before) in services.into_iter().zip(before) {
            let now = Footprint::of(service).await;
            let (lines, kilobytes) = (now.lines - before.lines, now.kilobytes - before.kilobytes);
            println!("{}: {lines} lines, {kilobytes} kB more of {}", service.name(), now.kilobytes);
            assert!(lines <= 10, "{lines} lines in {LONG:?}\n{}", service.last_words());
            assert!(kilobytes < 4 * 1024, "{kilobytes} kB more than {}", before.kilobytes);
        }
        eventually(WAIT_TIMEOUT, "a backlog waits without leases", async || {
            let waiting = count(&pair.orders_db, "published_at IS NULL AND lease_id IS NULL").await;
            if waiting > 100 { Ok(()) } else { Err(waiting) }
        })
        .await;
        back.await;
    })
    .await;
    assert_eq!(placed.turned_away, 0, "the service takes orders without the broker");
    becomes_ready(pair).await;
    pair.all_is_well(&placed.orders).await;
    no_event_is_blamed(pair).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_long_broker_outage_from_the_start_costs_no_event_an_attempt() {
    let pair = impatient().own_servers().start().await;
    // As if nothing had ever been there.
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
    for service in services {
        answers(service).await;
    }
    waits_in_peace(&pair, async { pair.nats.restart().await.unwrap() }).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_broker_that_is_silent_for_long_costs_no_event_an_attempt() {
    let pair = impatient()
        // What was on its way when the connection broke is delivered again after this time.
        .setting("CONSUMER_ACK_WAIT", "5s")
        .own_servers()
        .start()
        .await;
    // Before the orders, because half a batch with acks is no outage for the other half.
    pair.nats.freeze().await.unwrap();
    waits_in_peace(&pair, async { pair.nats.thaw().await.unwrap() }).await;
}

/// Who consumes which stream.
const CONSUMERS: [(&str, &str); 2] = [("payment-service", "ORDERS"), ("order-service", "PAYMENTS")];

/// Waits until each consumer, which may have to be made first, was given all of its stream and has
/// acknowledged it.
async fn all_is_acknowledged(jetstream: &jetstream::Context) {
    for (durable, stream) in CONSUMERS {
        eventually(WAIT_TIMEOUT, &format!("{durable} has acknowledged {stream}"), async || {
            let messages = jetstream.get_stream(stream).await.unwrap().cached_info().state.messages;
            let consumer: Result<PullConsumer, _> = jetstream.get_consumer_from_stream(durable, stream).await;
            let info = consumer.map_err(|error| error.to_string())?.cached_info().clone();
            let is_done = info.delivered.consumer_sequence >= messages && info.num_ack_pending == 0;
            if is_done { Ok(()) } else { Err(format!("{info:?}")) }
        })
        .await;
    }
}

/// All that both services know, but for the ids that their inboxes have processed.
async fn everything(pair: &Pair) -> Vec<String> {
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
        let sql = AssertSqlSafe(format!("SELECT row::text FROM {table} row ORDER BY 1"));
        rows.extend(sqlx::query_scalar::<_, String>(sql).fetch_all(db).await.unwrap());
    }
    rows
}

#[tokio::test]
async fn a_full_redelivery_to_cleaned_inboxes_changes_nothing() {
    let gateway = Provider::start(|_| Reply::Done).await;
    let pair = unforgiving().payment_setting("PAYMENT_GATEWAY_URL", gateway.url()).start().await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let (placed, ()) = while_orders_come(&pair, more_orders_are_paid(&pair)).await;
    pair.all_is_well(&placed.orders).await;
    all_is_acknowledged(&jetstream).await;
    let (before, calls) = (everything(&pair).await, gateway.calls().len());

    for (db, (durable, stream)) in std::iter::zip([&pair.payments_db, &pair.orders_db], CONSUMERS) {
        let cleaned = sqlx::query("DELETE FROM processed_events").execute(db).await.unwrap();
        assert!(cleaned.rows_affected() >= placed.orders.len() as u64);
        jetstream.delete_consumer_from_stream(durable, stream).await.unwrap();
    }
    all_is_acknowledged(&jetstream).await;
    assert_eq!(everything(&pair).await, before);
    assert_eq!(gateway.calls().len(), calls, "no gateway is called");
}

#[tokio::test]
async fn streams_that_are_deleted_are_made_again_and_orders_are_paid_as_before() {
    let pair = unforgiving().start().await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    for _ in 0..3 {
        let order = pair.place(100, "EUR").await;
        pair.order_becomes(order.id, "paid").await;
        all_is_acknowledged(&jetstream).await;
        for (_, stream) in CONSUMERS {
            jetstream.delete_stream(stream).await.unwrap();
        }
    }
    let order = pair.place(100, "EUR").await;
    pair.order_becomes(order.id, "paid").await;
    no_event_is_blamed(&pair).await;
}

#[tokio::test]
async fn events_a_full_stream_refused_follow_in_order_when_it_has_room() {
    // One is full of bytes, the other of messages.
    let pair = unforgiving().order_setting("STREAM_MAX_BYTES", "16384").start().await;
    let jetstream = pair.nats.jetstream().await.unwrap();
    let payments = jetstream.get_stream("PAYMENTS").await.unwrap().cached_info().config.clone();
    jetstream.update_stream(stream::Config { max_messages: 10, ..payments }).await.unwrap();

    let (placed, ()) = while_orders_come(&pair, async {
        for service in [&pair.orders[0], &pair.payments[0]] {
            eventually(WAIT_TIMEOUT, "its relay takes notice", async || {
                if service.log().contains("the broker takes no events") { Ok(()) } else { Err(service.log()) }
            })
            .await;
        }
        // Far more than every event's share of attempts.
        tokio::time::sleep(Duration::from_secs(3)).await;
        for db in [&pair.orders_db, &pair.payments_db] {
            assert_eq!(count(db, "failed_at IS NOT NULL").await, 0);
            assert!(count(db, "published_at IS NULL").await > 0);
        }
        remove_stream_limits(&jetstream, "PAYMENTS").await;
        remove_stream_limits(&jetstream, "ORDERS").await;
    })
    .await;
    assert_eq!(placed.turned_away, 0);
    pair.all_is_well(&placed.orders).await;
}
