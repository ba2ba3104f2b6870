//! Relays that read the write-ahead log take turns with each other and with relays that poll, while orders come.

use e2e_tests::{Pair, Service};
use test_support::{eventually, http_client};

use crate::support::WAIT_TIMEOUT;
use crate::support::load::{unforgiving, while_orders_come};
use crate::support::outboxctl::Ctl;
use crate::support::ui_server::UiServer;

/// On a server of its own, because a new slot waits for the old transactions of all other tests.
async fn pair_without_relay() -> Pair {
    unforgiving().own_servers().order_setting("RELAY", "off").start().await
}

/// A relay of order-service's outbox that learns of events in this way.
async fn relay(pair: &Pair, way: &str) -> Service {
    let settings = [("DATABASE_URL", pair.orders_url.as_str()), ("NATS_URL", pair.nats.url()), ("RELAY", way)];
    let relay = Service::start("outbox-relay", &settings).await.unwrap();
    relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    relay
}

/// Waits until the relay reads the log (1), or knows that it does not (0).
pub async fn reads_the_log(relay: &Service, expected: u8) {
    let expected = format!("outbox_wal_active {expected}");
    eventually(WAIT_TIMEOUT, &expected, async || {
        let page = http_client().get(relay.admin_url("/metrics")).send().await?.text().await?;
        anyhow::ensure!(page.lines().any(|line| line == expected), "not yet");
        Ok(())
    })
    .await;
}

#[tokio::test]
async fn relays_change_to_the_log_and_back_while_orders_come() {
    let pair = pair_without_relay().await;
    let (mut placed, (paid, _relay)) = while_orders_come(&pair, async {
        let (mut paid, mut running) = (Vec::new(), relay(&pair, "embedded").await);
        for way in ["cdc", "embedded"] {
            let next = relay(&pair, way).await;
            if way == "cdc" {
                reads_the_log(&next, 1).await;
                let page = UiServer::start(&Ctl::of_orders(&pair), &[]).await;
                let flow = http_client().get(page.url("/flow")).send().await.unwrap().text().await.unwrap();
                assert!(flow.contains("reads the WAL"), "{flow}");
            }
            running.terminate(WAIT_TIMEOUT).await.unwrap();
            running = next;
            let order = pair.place(100, "EUR").await;
            paid.push(pair.order_becomes(order.id, "paid").await.id);
        }
        (paid, running)
    })
    .await;
    placed.orders.extend(paid);
    pair.all_is_well(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_frozen_reader_of_the_log_is_replaced_and_harms_nothing_when_it_wakes() {
    let pair = pair_without_relay().await;
    let frozen = relay(&pair, "cdc").await;
    reads_the_log(&frozen, 1).await;
    let other = relay(&pair, "cdc").await;
    let (placed, ()) = while_orders_come(&pair, async {
        frozen.freeze().await.unwrap();
        // PostgreSQL ends a silent reader after ten seconds, and the slot with it.
        reads_the_log(&other, 1).await;
        frozen.thaw().await.unwrap();
        reads_the_log(&frozen, 0).await;
    })
    .await;
    pair.all_is_well(&placed.orders).await;
}
