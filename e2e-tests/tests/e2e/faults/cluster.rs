//! A broker of three servers that all hold the streams, as in production.

use std::time::Duration;

use async_nats::jetstream::Context;
use e2e_tests::Checker;
use futures::TryStreamExt;
use test_support::rows::count;
use test_support::{Nats, eventually};

use crate::support::WAIT_TIMEOUT;
use crate::support::load::{single_attempt_pair, under_load};

/// Load runs this long before and after each node failure.
const HEALTHY_PERIOD: Duration = Duration::from_secs(1);

#[tokio::test]
#[ignore = "long drill: a broker cluster"]
async fn a_cluster_whose_leaders_die_under_load_loses_and_duplicates_nothing() {
    let nodes = Nats::cluster(3).await.expect("a cluster starts");
    let urls: Vec<&str> = nodes.iter().map(Nats::url).collect();
    let pair = single_attempt_pair()
        .setting("NATS_URL", &urls.join(","))
        .setting("STREAM_REPLICAS", "3")
        // A delivery that is lost during an election is repeated after this time.
        .setting("CONSUMER_ACK_WAIT", "5s")
        .start()
        .await;

    let mut without_a_leader = Vec::new();
    let (mut placed, ()) = under_load(&pair, async {
        for stream in ["ORDERS", "PAYMENTS"] {
            // Orders pass between two failures.
            tokio::time::sleep(HEALTHY_PERIOD).await;
            let leader = leader_of(&nodes, stream).await;
            nodes[leader].kill().await.expect("a node can be killed");
            // The remaining nodes recover unaided.
            let order = pair.place(100, "EUR").await;
            pair.await_status(order.id, "paid").await;
            without_a_leader.push(order.id);
            nodes[leader]
                .restart()
                .await
                .expect("a node can be started again");
            eventually(3 * WAIT_TIMEOUT, "all nodes are up to date", async || {
                replicas_are_current(&nodes[0]).await
            })
            .await;
        }
        tokio::time::sleep(HEALTHY_PERIOD).await;
    })
    .await;

    placed.orders.extend(without_a_leader);
    let jetstream = nodes[0].jetstream().await.expect("the cluster responds");
    let checker = Checker {
        orders_db: &pair.orders_db,
        payments_db: &pair.payments_db,
        jetstream,
    };
    eventually(3 * WAIT_TIMEOUT, "all orders are final", async || {
        checker
            .check(&placed.orders)
            .await
            .map_err(|error| vec![format!("{error:#}")])?
    })
    .await;
    for db in [&pair.orders_db, &pair.payments_db] {
        assert_eq!(count(db, "failed_at IS NOT NULL").await, 0);
    }
}

/// The node that leads a stream, by its number.
async fn leader_of(nodes: &[Nats], stream: &str) -> usize {
    let leader = eventually(WAIT_TIMEOUT, "the stream has a leader", async || {
        let info = info(
            &nodes[0]
                .jetstream()
                .await
                .map_err(|error| error.to_string())?,
            stream,
        )
        .await?;
        info.cluster
            .and_then(|cluster| cluster.leader)
            .ok_or_else(|| "it has none".to_owned())
    })
    .await;
    leader
        .strip_prefix("node-")
        .and_then(|number| number.parse().ok())
        .expect("nodes are named by their numbers")
}

/// Each stream and each consumer is a group of its own, which works as long as two of its three
/// nodes do.
async fn replicas_are_current(node: &Nats) -> Result<(), String> {
    let jetstream = node.jetstream().await.map_err(|error| error.to_string())?;
    for stream in ["ORDERS", "PAYMENTS"] {
        let stream = jetstream
            .get_stream(stream)
            .await
            .map_err(|error| error.to_string())?;
        let consumers: Vec<_> = stream
            .consumers()
            .try_collect()
            .await
            .map_err(|error| error.to_string())?;
        let groups = consumers
            .into_iter()
            .map(|consumer| consumer.cluster)
            .chain([stream.cached_info().cluster.clone()]);
        for replicas in groups.map(|group| group.map(|group| group.replicas).unwrap_or_default()) {
            if replicas.len() != 2 || !replicas.iter().all(|replica| replica.current) {
                return Err(format!("{replicas:?}"));
            }
        }
    }
    Ok(())
}

async fn info(
    jetstream: &Context,
    stream: &str,
) -> Result<async_nats::jetstream::stream::Info, String> {
    let mut stream = jetstream
        .get_stream(stream)
        .await
        .map_err(|error| error.to_string())?;
    stream
        .info()
        .await
        .cloned()
        .map_err(|error| error.to_string())
}
