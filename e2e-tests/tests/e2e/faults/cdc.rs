//! Handover between CDC and polling relays under load.

use e2e_tests::{Pair, Service};
use test_support::http_client;
use test_support::processes::await_metric;
use test_support::ui_server::UiServer;

use crate::support::WAIT_TIMEOUT;
use crate::support::load::{single_attempt_pair, under_load};
use crate::support::outboxctl::orders_ctl;

/// On a server of its own, because a new slot waits for the old transactions of all other tests.
async fn pair_without_relay() -> Pair {
    single_attempt_pair()
        .own_servers()
        .order_setting("RELAY", "off")
        .start()
        .await
}

async fn relay(pair: &Pair, mode: &str) -> Service {
    let settings = [
        ("DATABASE_URL", pair.orders_url.as_str()),
        ("NATS_URL", pair.nats.url()),
        ("RELAY", mode),
    ];
    let relay = Service::start("outbox-relay", &settings).await.unwrap();
    relay.wait_until_ready(WAIT_TIMEOUT).await.unwrap();
    relay
}

pub async fn await_wal_active(relay: &Service, expected: u8) {
    let expected = format!("outbox_wal_active {expected}");
    await_metric(relay, &expected).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn relays_change_to_cdc_and_back_under_load() {
    let pair = pair_without_relay().await;
    let (mut placed, (paid, _relay)) = under_load(&pair, async {
        let mut paid = Vec::new();
        let mut running = relay(&pair, "embedded").await;
        for mode in ["cdc", "embedded"] {
            let next = relay(&pair, mode).await;
            if mode == "cdc" {
                await_wal_active(&next, 1).await;
                let page = UiServer::start(&orders_ctl(&pair), &[]).await;
                let flow = http_client()
                    .get(page.url("/flow"))
                    .send()
                    .await
                    .unwrap()
                    .text()
                    .await
                    .unwrap();
                assert!(flow.contains("reads the WAL"), "{flow}");
            }
            running.terminate(WAIT_TIMEOUT).await.unwrap();
            running = next;
            let order = pair.place(100, "EUR").await;
            paid.push(pair.await_status(order.id, "paid").await.id);
        }
        (paid, running)
    })
    .await;
    placed.orders.extend(paid);
    pair.assert_guarantees(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_frozen_wal_reader_is_replaced_and_harms_nothing_when_it_wakes() {
    let pair = pair_without_relay().await;
    let frozen = relay(&pair, "cdc").await;
    await_wal_active(&frozen, 1).await;
    let other = relay(&pair, "cdc").await;
    let (placed, ()) = under_load(&pair, async {
        frozen.freeze().await.unwrap();
        // PostgreSQL ends a silent reader after ten seconds, and the slot with it.
        await_wal_active(&other, 1).await;
        frozen.thaw().await.unwrap();
        await_wal_active(&frozen, 0).await;
    })
    .await;
    pair.assert_guarantees(&placed.orders).await;
}
