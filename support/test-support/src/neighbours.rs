//! The streams of the services that a test of the pair does not start.
//!
//! Once order-service subscribes to a service of yours, `outboxctl status` reports a problem until
//! that stream exists.

use std::time::Duration;

use outbox_core::Broker;
use outbox_core::config::StreamConfig;
use outbox_core::nats::OutboxStream;
use tokio::task::JoinSet;

use crate::catalog::Contract;

const PAIR: [&str; 2] = ["order-service", "payment-service"];
const INTERVAL: Duration = Duration::from_millis(250);
const TIMEOUT: Duration = Duration::from_secs(5);

/// If `program` is one of the pair, keeps an empty stream of each other service on the broker until
/// the result is dropped.
pub(crate) fn provide_streams(
    program: &str,
    nats_url: Option<&str>,
) -> anyhow::Result<JoinSet<()>> {
    let mut tasks = JoinSet::new();
    let Some(url) = nats_url.filter(|_| PAIR.contains(&program) || program == "own-provider")
    else {
        return Ok(tasks);
    };
    for Contract { stream, .. } in Contract::all()? {
        if PAIR.contains(&stream.service()) {
            continue;
        }
        let url = url.to_owned();
        tasks.spawn(async move {
            let Ok(broker) = Broker::connect(&url, stream.service()).await else {
                return;
            };
            let stream = OutboxStream::new(broker, stream, StreamConfig::default(), TIMEOUT);
            // A test may stop the broker, or wipe its store.
            loop {
                let _ = stream.ensure().await;
                tokio::time::sleep(INTERVAL).await;
            }
        });
    }
    Ok(tasks)
}
