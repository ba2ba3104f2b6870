//! Deployment tests: upgrades, database roles and manifests.

mod compose;
mod first_day;
mod hosted;
mod kubernetes;
mod manifests;
mod permissions;
mod roles;
mod settings;
mod upgrade;

use std::time::Duration;

use outbox_core::config::StreamConfig;
use outbox_core::nats::{MESSAGE_ID, OutboxStream};
use outbox_core::{AggregateId, Broker, Envelope, EventContext, StreamSpec};
use serde_json::json;
use test_support::Nats;
use uuid::Uuid;

const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// Publishes the first event of a sample, as sample-service would.
async fn publish_sample_taken(nats: &Nats, event: Uuid, sample: Uuid) -> anyhow::Result<()> {
    let broker = Broker::connect(nats.url(), "sample-service").await?;
    broker.connected().await?;
    let name = StreamSpec {
        name: "SAMPLES".into(),
        subject_prefix: "samples".into(),
        source: "/sample-service".into(),
    };
    let stream = OutboxStream::new(broker, name, StreamConfig::default(), WAIT_TIMEOUT);
    stream.ensure().await?;
    let envelope = Envelope {
        id: event,
        source: "/sample-service".to_owned(),
        event_type: "SampleTaken".to_owned(),
        version: 1,
        aggregate: AggregateId::new("sample", sample),
        sequence: 1,
        time: String::new(),
        context: EventContext::new("a-test"),
        attributes: Default::default(),
        payload: json!({"sample_id": sample}).to_string().into(),
    };
    let mut message = envelope.to_message("samples")?;
    // Bypass the broker's deduplication.
    message
        .headers
        .insert(MESSAGE_ID.to_owned(), Uuid::now_v7().to_string());
    stream.publish(message).await?;
    Ok(())
}
