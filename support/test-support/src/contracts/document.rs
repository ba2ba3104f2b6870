//! Writes the AsyncAPI document of a stream.

use std::collections::BTreeMap;

use outbox_core::StreamSpec;
use serde_json::{Map, Value, json};

use super::event::Event;

const DESCRIPTION: &str = "\
Each message is one event in the binary mode of CloudEvents 1.0: headers carry its attributes, and the payload is JSON.

- **Sequence**: the events of one aggregate are numbered 1, 2, 3, without gaps (`ce-sequence`), and are published in this \
  sequence. Events of two aggregates may overtake each other.
- **Redelivery**: an event may arrive more than once, also long after the first time. `ce-id` stays the same. Record it \
  in the transaction of your effect, and skip an event whose id you know.
- **Change**: ignore fields, headers and types of events that you do not know. A new field needs no new version. Keep an \
  event of a version that you do not know until you have learnt to read it.";

/// The document of a stream and the events that its service publishes.
pub(crate) fn of(stream: &StreamSpec, events: &[Event]) -> Value {
    let by_name = |make: &dyn Fn(&Event) -> Value| -> Map<String, Value> {
        events
            .iter()
            .map(|event| (event.name.clone(), make(event)))
            .collect()
    };
    let mut schemas: BTreeMap<String, Value> = events
        .iter()
        .flat_map(|event| event.schemas.clone())
        .collect();
    schemas.insert("Headers".to_owned(), headers());
    json!({
        "asyncapi": "3.0.0",
        "info": {
            "title": format!("Events of {}", stream.service()),
            "version": "1.0.0",
            "description": DESCRIPTION,
            "x-stream": {"name": stream.name, "subjectPrefix": stream.subject_prefix, "source": stream.source},
        },
        "defaultContentType": "application/json",
        "channels": by_name(&|event| json!({
            "address": format!("{}.{}", stream.subject_prefix, event.kind),
            "description": format!("A subject of the JetStream stream {}.", stream.name),
            "messages": {(&event.name): {"$ref": format!("#/components/messages/{}", event.name)}},
        })),
        "operations": by_name(&|event| json!({
            "action": "send",
            "channel": {"$ref": format!("#/channels/{}", event.name)},
        })),
        "components": {
            "messages": by_name(&|event| message(stream, event)),
            "schemas": schemas,
        },
    })
}

fn message(stream: &StreamSpec, event: &Event) -> Value {
    let fixed = json!({
        "ce-type": {"const": event.kind},
        "ce-source": {"const": stream.source},
        "ce-aggregatetype": {"const": event.aggregate},
        "ce-dataschemaversion": {"const": event.version.to_string()},
    });
    let summary = event
        .schemas
        .last()
        .map(|(_, schema)| schema["description"].clone());
    // The first release of this version may have written less.
    let mut payloads = vec![&event.payload, &event.golden];
    payloads.dedup();
    let examples = payloads
        .iter()
        .map(|payload| json!({"headers": event.headers(stream), "payload": payload}));
    json!({
        "name": event.kind,
        "summary": summary,
        "headers": {"type": "object", "allOf": [{"$ref": "#/components/schemas/Headers"}, {"properties": fixed}]},
        "payload": {"$ref": format!("#/components/schemas/{}", event.name)},
        "examples": examples.collect::<Value>(),
    })
}

/// The headers that `outbox_core::Envelope` writes. The parser compares them with each example.
pub(crate) fn headers() -> Value {
    let uuid =
        |description: &str| json!({"type": "string", "format": "uuid", "description": description});
    let text = |description: &str| json!({"type": "string", "description": description});
    let number = |description: &str| json!({"type": "string", "pattern": "^[1-9][0-9]*$", "description": description});
    let only = |value: &str| json!({"type": "string", "const": value});
    let mut properties = json!({
        "ce-specversion": only("1.0"),
        "ce-id": uuid("The event's id: the same in each delivery."),
        "ce-source": text("The service that publishes the event."),
        "ce-type": text("What happened. The last part of the subject."),
        "ce-time": {"type": "string", "format": "date-time", "description": "When the event was recorded."},
        "ce-subject": text("The key of the aggregate."),
        "ce-sequence": {
            "type": "string",
            "pattern": "^[0-9]{19}$",
            "description": "The position in the aggregate, from 1. Leading zeros make it sort as a string.",
        },
        "ce-aggregatetype": text("The kind of the aggregate."),
        "ce-dataschemaversion": number("The version of the payload's shape."),
        "ce-correlationid": text("Names the request that led to the event."),
        "ce-datacontenttype": only("application/json"),
        "content-type": only("application/json"),
        "Nats-Msg-Id": text("For the broker, which drops a repeated message within the stream's duplicate window."),
    });
    let required: Vec<String> = properties
        .as_object()
        .into_iter()
        .flat_map(Map::keys)
        .cloned()
        .collect();
    properties["ce-traceparent"] = text("W3C trace context of what led to the event.");
    properties["ce-outboxcause"] = text(
        "Present if a handler appended the event. Only the producer reads it, after a restore.",
    );
    json!({
        "type": "object",
        "description": "Values are percent-encoded: the bytes of UTF-8 outside visible ASCII, quotes and percent signs.",
        "required": required,
        "properties": properties,
    })
}
