//! Messages as a relay would publish them.

use outbox_core::nats::WireMessage;
use outbox_core::testing::envelope;
use serde_json::{Value, json};
use test_support::things::{ThingHappened, context};
use uuid::Uuid;

pub fn message_with(id: Uuid, aggregate: Uuid, sequence: i64, payload: Value) -> WireMessage {
    let mut envelope = envelope(aggregate, sequence, &ThingHappened(payload)).unwrap();
    envelope.id = id;
    envelope.source = "/things".into();
    envelope.time = "2026-01-02T03:04:05Z".into();
    envelope.context = context();
    envelope.to_message("things").unwrap()
}

pub fn message(aggregate: Uuid, sequence: i64, instruction: &str) -> WireMessage {
    message_with(Uuid::now_v7(), aggregate, sequence, json!(instruction))
}

pub fn with_header(mut message: WireMessage, name: &str, value: Option<&str>) -> WireMessage {
    message.headers.remove(name);
    if let Some(value) = value {
        message.headers.insert(name.into(), value.into());
    }
    message
}
