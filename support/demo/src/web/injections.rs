//! One-off faults.

use anyhow::bail;
use async_nats::HeaderMap;
use outbox_core::Broker;
use outboxctl::admin;
use outboxctl::admin::Selection;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::stack::Stack;

const REPLAY_RATE: u32 = 5_000;

/// Under order-service's own source, a message that its outbox lacks would be evidence of a second
/// database on the stream, and would open a `stream_shared` incident.
pub const POISON_SOURCE: &str = "/cargo-dev";

/// Publishes every event of both services once more, as an operator would, and returns their number.
pub async fn deliver_again(stack: &Stack) -> anyhow::Result<usize> {
    let mut sent = 0;
    let broker = Broker::connect(stack.nats.url(), "cargo-dev").await?;
    for database in ["orders", "payments"] {
        let operator = outboxctl::connect(database, &stack.postgres.url(database), "cargo dev")?;
        let all = Selection::default();
        let never = CancellationToken::new();
        let replayed = admin::replay(
            &operator,
            &broker,
            &all,
            None,
            REPLAY_RATE,
            &never,
            |_, _| {},
        )
        .await?;
        sent += replayed.sent;
        if let Some(reason) = replayed.interrupted {
            bail!("it stopped after {sent} messages: {reason}");
        }
    }
    Ok(sent)
}

/// Publishes an event with an invalid payload.
pub async fn send_poison(stack: &Stack) -> anyhow::Result<()> {
    let mut headers = HeaderMap::new();
    for (name, value) in [
        ("ce-specversion", "1.0"),
        ("ce-id", &*Uuid::now_v7().to_string()),
        ("ce-source", POISON_SOURCE),
        ("ce-type", "OrderCreated"),
        ("ce-subject", &Uuid::now_v7().to_string()),
        ("ce-sequence", "1"),
        ("ce-aggregatetype", "order"),
        ("ce-dataschemaversion", "1"),
    ] {
        headers.insert(name, value);
    }
    let poison = r#"{"order_id": "<b>poison</b>", "total": "a lot"}"#;
    let jetstream = stack.nats.jetstream().await?;
    jetstream
        .publish_with_headers("orders.OrderCreated", headers, poison.into())
        .await?
        .await?;
    Ok(())
}
