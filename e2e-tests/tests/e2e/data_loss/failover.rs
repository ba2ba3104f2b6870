//! The primary dies, and its asynchronous standby lacks the last commits.

use std::time::Duration;

use e2e_tests::Pair;
use test_support::processes::await_readiness;
use test_support::{Nats, Postgres, Proxy, await_rows};
use uuid::Uuid;

use super::{Drill, await_incident};
use crate::support::http::{order_of, post_order, send};
use crate::support::load::under_load;
use crate::support::orders::paid;

/// Places orders before and after the failover.
async fn place_under_load(drill: &Drill) -> std::collections::BTreeSet<Uuid> {
    let (placed, _) = under_load(&drill.pair, drill.await_more_published()).await;
    placed.orders
}

#[tokio::test]
#[ignore = "needs a local PostgreSQL binary"]
async fn orders_that_the_standby_lacks_come_back_and_are_paid_without_an_operator() {
    let primary = Postgres::start_program().await.unwrap();
    // The proxy has the part of HAProxy.
    let proxy = Proxy::start(primary.port()).await.unwrap();
    let database = async |name| {
        let url = primary.create_database(name).await.unwrap();
        url.replace(&primary.address(), &format!("127.0.0.1:{}", proxy.port()))
    };
    let (orders_url, payments_url) = (database("orders").await, database("payments").await);
    let pair = Pair::builder().instances(2, 2);
    let drill = Drill::of(pair.databases(&orders_url, &payments_url)).await;
    let standby = primary.start_standby().await.unwrap();
    let mut orders = place_under_load(&drill).await;

    // The standby misses these orders, their payments, and one order that is still being charged.
    standby.stop_replication().await.unwrap();
    orders.extend(place_under_load(&drill).await);
    drill.gateway.hold();
    let unpaid = drill.pair.place_with_retries(100).await;
    orders.insert(unpaid);
    drill.await_all_published().await;
    primary.kill().await.unwrap();
    drill.gateway.release();

    let failover = async {
        standby.promote().await.unwrap();
        proxy.redirect(standby.port());
        drill.pair.place_with_retries(100).await
    };
    let (placed, first) = under_load(&drill.pair, failover).await;
    orders.extend(placed.orders.into_iter().chain([first]));
    // New orders are taken before the lost ones are back, and until then a read gets 404.
    let is_back = format!("SELECT count(*) FROM orders WHERE id = '{unpaid}'");
    await_rows(&drill.pair.orders_db, &is_back, &["1"]).await;
    drill.pair.await_status(unpaid, "paid").await;
    drill.assert_recovered(&orders).await;
    for db in [&drill.pair.orders_db, &drill.pair.payments_db] {
        let open = "SELECT kind FROM data_loss_incidents WHERE resolved_at IS NULL";
        await_rows(db, open, &[]).await;
        await_rows(db, "SELECT command FROM operator_actions", &[]).await;
    }
    await_incident(&drill.pair.orders_db, "outbox_rolled_back").await;
}

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn an_instance_that_starts_beside_a_broker_without_a_quorum_takes_orders() {
    let pair = Pair::builder()
        .own_servers()
        .broker(Nats::cluster("").await.unwrap())
        .start()
        .await;
    paid(&pair).await;
    let has_checkpoint = "SELECT max(sequence) > 0 FROM stream_checkpoints WHERE reader = ''";
    await_rows(&pair.orders_db, has_checkpoint, &["t"]).await;
    let service = &pair.orders[0];
    let restart_database = async || {
        pair.postgres().stop().await.unwrap();
        pair.postgres().restart().await.unwrap();
    };
    let start_and_order = async || {
        service.restart().await.unwrap();
        await_readiness(service, 200, "").await;
        for _ in 0..10 {
            let order = order_of(Uuid::new_v4());
            let response = send(post_order(service, &order)).await;
            assert_eq!(response.status, 201, "{response:?}");
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    };

    // The instance has seen this restart, and compared the database with its stream.
    restart_database().await;
    let is_compared = "SELECT compared_epoch = database_epoch() FROM outbox_reconciled_epoch";
    await_rows(&pair.orders_db, is_compared, &["t"]).await;
    service.kill().await.unwrap();
    for node in &pair.nats.nodes()[1..] {
        node.kill().await.unwrap();
    }
    start_and_order().await;

    // No instance has seen this restart.
    service.kill().await.unwrap();
    restart_database().await;
    start_and_order().await;
}
