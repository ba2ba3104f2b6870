//! Half-open connections: the network drops every packet, and neither side sees an error.

use e2e_tests::Pair;
use test_support::rows::count;
use test_support::sql::run;
use test_support::{Nats, Proxy, await_row, eventually, new_database};

use crate::support::WAIT_TIMEOUT;
use crate::support::load::{await_more_paid_orders, under_load};

/// A request in flight may fail, or commit without a response. So clients retry under their
/// idempotency key, and each must end with exactly one paid order.
async fn no_order_is_lost(pair: &Pair, fault: impl Future<Output = ()>) {
    let (placed, ()) = under_load(pair, async {
        await_more_paid_orders(pair).await;
        fault.await;
        // The load ends before the services recover, so that the backlog does not depend on how
        // long that takes.
        let orders = async || count(&pair.orders_db, "aggregate_sequence = 1").await;
        let before = orders().await;
        eventually(3 * WAIT_TIMEOUT, "more orders are accepted", async || {
            let now = orders().await;
            if now >= before + 10 { Ok(()) } else { Err(now) }
        })
        .await;
    })
    .await;
    pair.assert_guarantees(&placed.orders).await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn silently_lost_database_connections_are_replaced() {
    let orders = new_database("orders").await.unwrap();
    let payments = new_database("payments").await.unwrap();
    let (orders_url, orders_proxy) = Proxy::of(&orders).await.unwrap();
    let (payments_url, payments_proxy) = Proxy::of(&payments).await.unwrap();
    let pair = Pair::builder()
        .setting("DATABASE_POOL", "20")
        .databases(&orders, &payments)
        .order_setting("DATABASE_URL", &orders_url)
        .payment_setting("DATABASE_URL", &payments_url)
        .start()
        .await;
    no_order_is_lost(&pair, async {
        // The lock keeps a statement of the consumer in flight, whose reply then never arrives.
        let mut lock = pair.payments_db.begin().await.unwrap();
        run(&mut *lock, "LOCK TABLE payments IN SHARE MODE").await;
        let blocked = "SELECT FROM pg_stat_activity WHERE datname = current_database() AND wait_event_type = 'Lock'";
        await_row(&pair.payments_db, blocked)
        .await;
        tokio::join!(orders_proxy.blackhole_after_pings(), payments_proxy.blackhole_after_pings());
        lock.commit().await.unwrap();
    })
    .await;
}

#[tokio::test]
#[ignore = "long drill"]
async fn silently_lost_broker_connections_are_replaced() {
    let nats = Nats::start().await.unwrap();
    let (url, proxy) = Proxy::of(nats.first_url()).await.unwrap();
    let pair = Pair::builder()
        .broker(nats)
        .setting("NATS_URL", &url)
        .setting("CONSUMER_ACK_WAIT", "6s")
        .start()
        .await;
    no_order_is_lost(&pair, async { proxy.blackhole() }).await;
}
