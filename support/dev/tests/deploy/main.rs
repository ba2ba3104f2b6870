//! What an operator relies on: upgrades, database roles and manifests. The programs are those of the workspace.

mod manifests;
mod roles;
mod upgrade;

use std::time::Duration;

use outbox_core::{
    AggregateSequence, Broker, Envelope, EventContext, MESSAGE_ID, OutboxStream, StreamConfig, StreamName,
};
use serde_json::json;
use test_support::Nats;
use uuid::Uuid;

const SOON: Duration = Duration::from_secs(30);

/// Publishes the first event of an order, as order-service would.
async fn publish_order_paid(nats: &Nats, event: Uuid, order: Uuid) -> anyhow::Result<()> {
    let broker = Broker::connect(nats.url(), "order-service").await?;
    broker.connected().await?;
    let name = StreamName { name: "ORDERS".into(), subject_prefix: "orders".into(), source: "/order-service".into() };
    let stream = OutboxStream::new(broker, name, StreamConfig::default(), SOON);
    stream.ensure().await?;
    let envelope = Envelope {
        id: event,
        source: "/order-service".to_owned(),
        event_type: "OrderPaid".to_owned(),
        version: 1,
        aggregate_type: "order".to_owned(),
        aggregate: AggregateSequence { id: order, sequence: 1 },
        time: String::new(),
        context: EventContext::new("a-test"),
        payload: json!({"order_id": order, "payment_id": Uuid::now_v7()}).to_string().into(),
    };
    let mut message = envelope.to_message("orders")?;
    // The broker takes the same event again.
    message.headers.insert(MESSAGE_ID.to_owned(), Uuid::now_v7().to_string());
    stream.publish(message).await?;
    Ok(())
}
