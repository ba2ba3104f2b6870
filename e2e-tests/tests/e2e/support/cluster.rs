//! The state of a broker that is a cluster.

use async_nats::jetstream::response::Response;
use e2e_tests::STREAMS;
use futures::TryStreamExt;
use serde_json::{Value, json};
use test_support::{Nats, eventually};

use super::WAIT_TIMEOUT;

/// Waits until all three servers have an up-to-date replica of both streams and of their durable
/// consumers. Only then may the next server fail.
pub async fn await_current_replicas(nats: &Nats) {
    eventually(3 * WAIT_TIMEOUT, "all replicas are current", async || {
        let jetstream = nats.jetstream().await?;
        for stream in STREAMS {
            let stream = jetstream.get_stream(stream).await?;
            let consumers: Vec<_> = stream.consumers().try_collect().await?;
            let groups = consumers
                .into_iter()
                .filter(|consumer| consumer.config.durable_name.is_some())
                .map(|consumer| consumer.cluster)
                .chain([stream.cached_info().cluster.clone()]);
            for group in groups {
                let followers = group.map(|group| group.replicas).unwrap_or_default();
                let current = followers.iter().filter(|follower| follower.current);
                anyhow::ensure!(current.count() == 2, "{followers:?}");
            }
        }
        Ok(())
    })
    .await;
}

/// Makes this server the leader of `ORDERS` and of its durable consumer.
pub async fn let_server_lead(nats: &Nats, server: usize) {
    let server = server.to_string();
    for (kind, name) in [("STREAM", "ORDERS"), ("CONSUMER", "ORDERS.payment-service")] {
        eventually(3 * WAIT_TIMEOUT, "the server leads", async || {
            let jetstream = nats.jetstream().await?;
            let info: Value = jetstream
                .request(format!("{kind}.INFO.{name}"), &json!({}))
                .await?;
            if info["cluster"]["leader"] == server {
                return Ok(());
            }
            let step_down = format!("{kind}.LEADER.STEPDOWN.{name}");
            let successor = json!({"placement": {"preferred": server}});
            let response: Response<Value> = jetstream.request(step_down, &successor).await?;
            anyhow::bail!("{} after {response:?}", info["cluster"])
        })
        .await;
    }
}
