//! Crashes and restarts a service at each crash point, under load. See the table in
//! docs/crash-points.md.

use std::cell::Cell;
use std::collections::BTreeSet;
use std::os::unix::process::ExitStatusExt;
use std::time::Duration;

use e2e_tests::{Counts, MockGateway, Pair, PairBuilder, Reply, workspace};
use futures::future::join_all;
use serde_json::Value;
use test_support::sql::query_values;
use test_support::things::messages;
use test_support::{eventually, http_client, relay_is_cdc};
use tokio::process::Command;
use uuid::Uuid;

use super::cdc::await_wal_active;
use crate::support::WAIT_TIMEOUT;

const SIGABRT: i32 = 6;

#[derive(Clone, Copy, PartialEq)]
enum Victim {
    OrderService,
    PaymentService,
}

/// The repetition that a crash must cause. Other interrupted work may repeat too.
#[derive(Clone, Copy, PartialEq)]
enum Repeat {
    /// No repetition is certain, so the test checks only the guarantees. For example, a message
    /// without an ack may never have left the process, and the stream then has no duplicate.
    Anything,
    /// A client's retry returns the original order.
    Replayed,
    Published,
    /// Marked events are not republished; batches in flight may be.
    OnlyUnmarked,
    Delivered,
    /// A redelivery looks the charge up.
    Charged,
}

impl Repeat {
    /// Short leases speed up republishing.
    fn settings(self, builder: PairBuilder) -> PairBuilder {
        // A lease that expired on a busy machine would cause a false duplicate.
        let (lease, timeout) = if self == Self::OnlyUnmarked {
            ("10s", "8s")
        } else {
            ("1s", "500ms")
        };
        builder
            .setting("RELAY_LEASE", lease)
            .setting("RELAY_PUBLISH_TIMEOUT", timeout)
    }

    /// Polls, because a redelivery can follow the last order's completion.
    async fn is_seen(
        self,
        pair: &Pair,
        gateway: &MockGateway,
        counts: &Counts,
        replayed: usize,
        marked: &[Uuid],
    ) {
        let checker = pair.checker().await;
        let republished = counts.duplicates;
        let sent = messages(&checker.jetstream, "ORDERS").await;
        let times_sent = |id: &Uuid| {
            sent.iter()
                .filter(|message| message.headers["ce-id"] == id.to_string())
                .count()
        };
        eventually(WAIT_TIMEOUT, "the expected repetition", async || {
            let redelivered = checker.redelivered().await.unwrap();
            let gateway_retries = gateway.repeats();
            let is_seen = match self {
                Self::Anything => true,
                Self::Replayed => replayed > 0,
                Self::Published => republished > 0,
                Self::OnlyUnmarked => marked.len() > 2 && marked.iter().all(|id| times_sent(id) == 1),
                Self::Delivered => redelivered > 0,
                Self::Charged => redelivered > 0 && gateway_retries > 0,
            };
            let seen = format!(
                "{republished} published, {redelivered} delivered, {gateway_retries} gateway retries, {replayed} replayed"
            );
            if is_seen { Ok(()) } else { Err(seen) }
        })
        .await;
    }
}

/// Crashes on the third hit of `point`, then checks the guarantees.
async fn assert_survives_crash(target: Victim, point: &str, again: Repeat) {
    let gateway = MockGateway::start(|_| Reply::Done).await;
    let crash_at = format!("{point}:3");
    // A CDC relay rarely claims, so the points of polling need a polling relay.
    let is_cdc = point.starts_with("wal.") || (relay_is_cdc() && !point.starts_with("relay."));
    let relay = if is_cdc { "cdc" } else { "embedded" };
    let builder = again.settings(Pair::builder()).setting("RELAY", relay);
    // On a shared server, a WAL reader waits for the transactions of other tests.
    let builder = if is_cdc {
        builder.own_servers()
    } else {
        builder
    };
    let builder = builder
        .setting("STREAM_DUPLICATE_WINDOW", "100ms")
        .setting("CONSUMER_ACK_WAIT", "2s")
        .payment_setting("GATEWAY_TIMEOUT", "1s")
        .payment_setting("PAYMENT_GATEWAY_URL", gateway.url());
    let mut pair = match target {
        Victim::OrderService => builder.order_setting("CRASH_AT", &crash_at),
        Victim::PaymentService => builder.payment_setting("CRASH_AT", &crash_at),
    }
    .start()
    .await;
    // The audit after the crash would fail if a new durable consumer were still electing its leader.
    pair.await_durable_consumers().await;
    if is_cdc {
        // A relay is ready, and polls, before it has its slot.
        await_wal_active(&pair.orders[0], 1).await;
    }

    let orders_url = pair.orders[0].url("/orders");
    let orders_db = pair.orders_db.clone();
    let auditor = pair.auditor();
    let has_died = Cell::new(false);
    // A refund is an external call too, so with cancellations the crash could miss all charges.
    let may_cancel = again != Repeat::Charged;
    let clients = async {
        let mut responses = join_all((0..20).map(|n| client(&orders_url, n, may_cancel))).await;
        // These orders may share fewer than three batches.
        while !has_died.get() {
            responses.push(client(&orders_url, 5, may_cancel).await);
        }
        responses
    };
    let victim = match target {
        Victim::OrderService => &mut pair.orders[0],
        Victim::PaymentService => &mut pair.payments[0],
    };
    let crash = async {
        let died = tokio::time::timeout(WAIT_TIMEOUT, victim.wait_for_exit())
            .await
            .expect("the point is reached")
            .unwrap();
        has_died.set(true);
        assert_eq!(died.signal(), Some(SIGABRT), "it died of its crash point");
        let marked = "SELECT event_id FROM outbox_deliveries WHERE published_at IS NOT NULL";
        let marked: Vec<Uuid> = query_values(&orders_db, marked).await;
        auditor.ensure_no_loss().await.unwrap();
        victim.restart_without_crash_point().await.unwrap();
        crate::support::http::await_listening(victim).await;
        marked
    };
    let (responses, marked) = futures::join!(clients, crash);

    let replayed = responses
        .iter()
        .filter(|(_, is_replayed)| *is_replayed)
        .count();
    let orders: BTreeSet<Uuid> = responses.iter().map(|(order, _)| *order).collect();
    assert_eq!(
        orders.len(),
        responses.len(),
        "every client has an order of its own"
    );
    let counts = pair.assert_guarantees(&orders).await;
    let findings = pair.checker().await.check_gateway(&gateway).await.unwrap();
    assert!(findings.is_empty(), "{findings:#?}");
    again
        .is_seen(&pair, &gateway, &counts, replayed, &marked)
        .await;
}

/// Places an order with retries, and cancels every fourth if `may_cancel`. Returns the order's id and
/// whether the response was replayed.
async fn client(orders_url: &str, n: u64, may_cancel: bool) -> (Uuid, bool) {
    let http = http_client();
    // The orders arrive at a steady pace.
    tokio::time::sleep(Duration::from_millis(n * 30)).await;
    let key = Uuid::new_v4().to_string();
    let body = e2e_tests::order_body(Uuid::new_v4(), 100, "EUR");
    let (id, is_replayed) = eventually(WAIT_TIMEOUT, "the order gets a response", async || {
        let response = http
            .post(orders_url)
            .header("Idempotency-Key", &key)
            .json(&body)
            .send()
            .await?;
        let response = response.error_for_status()?;
        let is_replayed = response.headers().contains_key("idempotency-replayed");
        let order: Value = response.json().await?;
        let id: Uuid = order["id"]
            .as_str()
            .expect("an order has an id")
            .parse()
            .expect("a UUID");
        Ok::<_, reqwest::Error>((id, is_replayed))
    })
    .await;
    if may_cancel && n.is_multiple_of(4) {
        eventually(WAIT_TIMEOUT, "the order is cancelled", async || {
            let cancel = http.post(format!("{orders_url}/{id}/cancel"));
            cancel.send().await?.error_for_status()
        })
        .await;
    }
    (id, is_replayed)
}

macro_rules! crashes {
    ($($(#[$tier:meta])* $name:ident: $target:ident at $point:literal, again $again:ident;)*) => {
        const POINTS: &[(&str, &str)] = &[$(($point, stringify!($name))),*];

        $(#[tokio::test]
        $(#[$tier])*
        async fn $name() {
            assert_survives_crash(Victim::$target, $point, Repeat::$again).await;
        })*
    };
}

crashes! {
    a_change_without_its_event_is_rolled_back:
        OrderService at "order.after_insert", again Anything;
    #[ignore = "long drill"]
    a_crash_before_the_commit_never_separates_change_and_event:
        OrderService at "outbox.after_append", again Anything;
    #[ignore = "long drill"]
    an_event_whose_relay_was_never_woken_is_published:
        OrderService at "outbox.after_commit", again Anything;
    #[ignore = "long drill"]
    an_unanswered_order_is_found_by_its_key:
        OrderService at "order.after_commit", again Replayed;
    a_dead_relays_claim_is_published:
        OrderService at "relay.after_claim", again Anything;
    #[ignore = "long drill"]
    an_event_sent_without_an_ack_takes_effect_once:
        OrderService at "relay.after_publish", again Anything;
    an_acknowledged_and_unmarked_event_is_sent_again:
        OrderService at "relay.after_ack", again Published;
    #[ignore = "long drill"]
    a_marked_event_is_not_sent_again:
        OrderService at "relay.after_mark", again OnlyUnmarked;
    #[ignore = "long drill"]
    payments_relay_dies_between_ack_and_mark:
        PaymentService at "relay.after_ack", again Published;
    #[ignore = "long drill"]
    an_event_that_was_only_read_from_the_wal_is_published:
        OrderService at "wal.after_read", again Anything;
    #[ignore = "long drill"]
    an_event_from_the_wal_without_its_mark_is_sent_again:
        OrderService at "wal.after_ack", again Published;
    #[ignore = "long drill"]
    an_event_from_the_wal_with_its_mark_is_not_sent_again:
        OrderService at "wal.after_mark", again OnlyUnmarked;
    #[ignore = "long drill"]
    a_fetched_message_is_delivered_again:
        PaymentService at "consumer.after_fetch", again Delivered;
    a_charge_without_its_payment_is_looked_up_and_taken_once:
        PaymentService at "consumer.after_call", again Charged;
    #[ignore = "long drill"]
    an_inbox_record_without_its_effect_is_rolled_back:
        PaymentService at "consumer.after_record", again Delivered;
    #[ignore = "long drill"]
    an_uncommitted_effect_is_rolled_back:
        PaymentService at "consumer.after_effect", again Delivered;
    an_unacknowledged_effect_is_a_duplicate_when_redelivered:
        PaymentService at "consumer.after_commit", again Delivered;
    #[ignore = "long drill"]
    an_acknowledged_message_takes_effect_once:
        PaymentService at "consumer.after_acknowledge", again Anything;
    #[ignore = "long drill"]
    orders_consumer_dies_between_commit_and_acknowledgement:
        OrderService at "consumer.after_commit", again Delivered;
}

#[tokio::test]
async fn every_crash_point_is_tested_and_documented() {
    let mut search = Command::new("grep");
    search.args([
        "--recursive",
        "--no-filename",
        "--only-matching",
        "--extended-regexp",
        r#"crash_point!\("[^"]+"#,
    ]);
    let found = search
        .args(["outbox-core", "order-service", "payment-service"])
        .current_dir(workspace())
        .output()
        .await;
    let found = String::from_utf8(found.unwrap().stdout).unwrap();
    let in_code: BTreeSet<&str> = found
        .lines()
        .filter_map(|line| line.strip_prefix("crash_point!(\""))
        .collect();
    let tested: BTreeSet<&str> = POINTS.iter().map(|(point, _)| *point).collect();
    assert_eq!(in_code, tested);

    let page = std::fs::read_to_string(workspace().join("docs/crash-points.md")).unwrap();
    for (point, test) in POINTS {
        let mut rows = page
            .lines()
            .filter(|line| line.starts_with(&format!("| `{point}` |")));
        let is_documented = rows
            .next()
            .is_some_and(|row| row.contains(&format!("`crash::{test}`")));
        assert!(
            is_documented,
            "{point} and {test} are not in a row of the table"
        );
    }
}
