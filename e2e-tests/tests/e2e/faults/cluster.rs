//! A broker of three servers that all hold the streams, as in production.

use std::time::Duration;

use e2e_tests::Pair;
use test_support::rows::count;
use test_support::{Nats, await_count, await_rows};

use crate::support::cluster::await_current_replicas;
use crate::support::load::{single_attempt_pair, under_load};
use crate::support::orders::{place_at_first_try, place_orders};

/// Load runs this long before and after each node failure.
const HEALTHY_PERIOD: Duration = Duration::from_secs(1);

/// README's experiment, with more orders than one pull asks for.
#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn orders_that_waited_for_payment_service_are_paid() {
    let nats = Nats::cluster("").await.unwrap();
    let pair = Pair::builder().broker(nats).start().await;
    pair.payments[0].kill().await.unwrap();
    let orders = place_orders(&pair, 400).await.into_iter().collect();
    let unpublished = "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL";
    await_rows(&pair.orders_db, unpublished, &["0"]).await;

    pair.payments[0].restart().await.unwrap();

    let paid = "SELECT count(*) FROM orders WHERE status = 'paid'";
    await_count(&pair.orders_db, paid, 400).await;
    pair.assert_guarantees(&orders).await;
}

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn a_cluster_whose_leaders_die_under_load_loses_and_duplicates_nothing() {
    let pair = single_attempt_pair()
        .broker(Nats::cluster("").await.unwrap())
        // A delivery that is lost during an election is repeated after this time.
        .setting("CONSUMER_ACK_WAIT", "5s")
        .start()
        .await;

    let nodes = pair.nats.nodes();
    let mut without_a_leader = Vec::new();
    let (mut placed, ()) = under_load(&pair, async {
        for stream in ["ORDERS", "PAYMENTS"] {
            // Orders pass between two failures.
            tokio::time::sleep(HEALTHY_PERIOD).await;
            let leader = pair.nats.leader_of(stream).await.unwrap();
            nodes[leader].kill().await.expect("a node can be killed");
            // The remaining nodes recover unaided.
            let order = place_at_first_try(&pair).await;
            pair.await_status(order.id, "paid").await;
            without_a_leader.push(order.id);
            nodes[leader]
                .restart()
                .await
                .expect("a node can be started again");
            await_current_replicas(&pair.nats).await;
        }
        tokio::time::sleep(HEALTHY_PERIOD).await;
    })
    .await;

    placed.orders.extend(without_a_leader);
    pair.assert_guarantees(&placed.orders).await;
    for db in [&pair.orders_db, &pair.payments_db] {
        assert_eq!(count(db, "failed_at IS NOT NULL").await, 0);
        await_rows(db, "SELECT kind FROM data_loss_incidents", &[]).await;
    }
}
