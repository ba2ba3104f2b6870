//! Deployment tests: upgrades, database roles and manifests.

mod compose;
mod first_day;
mod hosted;
mod kubernetes;
mod manifests;
mod permissions;
mod psql;
mod roles;
mod schema;
mod settings;
mod skeleton;
mod upgrade;

use std::time::Duration;

use outbox_core::config::StreamConfig;
use outbox_core::nats::{MESSAGE_ID, OutboxStream};
use outbox_core::{Broker, StreamSpec, testing};
use serde_json::json;
use test_support::Nats;
use test_support::things::ThingHappened;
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
    let payload = ThingHappened(json!({"sample_id": sample}));
    let mut envelope = testing::envelope(sample, 1, &payload)?;
    envelope.id = event;
    envelope.source = "/sample-service".to_owned();
    envelope.event_type = "SampleTaken".to_owned();
    envelope.aggregate.kind = "sample".to_owned();
    let mut message = envelope.to_message("samples")?;
    // Bypass the broker's deduplication.
    message
        .headers
        .insert(MESSAGE_ID.to_owned(), Uuid::now_v7().to_string());
    stream.publish(message).await?;
    Ok(())
}
