//! Contract tests for a service.
//!
//! [`assert_api`] compares a running service with the description of its HTTP API.
//!
//! `docs/contracts/<service>.asyncapi.json` says what a service publishes. [`assert_document`] compares it with the event types
//! of the service; run the test with `UPDATE_EXPECT=1` to write it again. Its consumers read each of the
//! [`valid_payloads`].

mod api;
mod document;
mod event;
mod payloads;

use std::path::PathBuf;

use crate::workspace;
use expect_test::expect_file;
use outbox_core::StreamSpec;
use serde_json::Value;

pub use api::assert_api;
pub use event::Event;

/// Asserts that the AsyncAPI document is current and that each event matches its golden file. Extra fields are allowed.
pub fn assert_document(stream: &StreamSpec, events: &[Event]) {
    for event in events {
        event.assert_golden();
        for header in event.headers(stream).as_object().unwrap().keys() {
            let is_described = document::headers()["properties"].get(header).is_some();
            assert!(is_described, "the document does not describe the header {header}");
        }
    }
    let text = format!("{}\n", serde_json::to_string_pretty(&document::of(stream, events)).unwrap());
    expect_file![path(stream)].assert_eq(&text);
}

/// Payloads that the document of this stream allows for an event: each value at its limits, each optional field left
/// out, and fields that no reader knows.
pub fn valid_payloads(stream: &StreamSpec, event: &str) -> Vec<Value> {
    let document: Value = serde_json::from_str(&std::fs::read_to_string(path(stream)).unwrap()).unwrap();
    payloads::valid(&document, &document["components"]["schemas"][event])
}

fn path(stream: &StreamSpec) -> PathBuf {
    workspace().join(format!("docs/contracts/{}.asyncapi.json", stream.service()))
}

/// Asserts that a consumer's view `E` reads every payload that the producer's contract allows, also with an unknown field.
pub fn assert_reads<E: outbox_core::DomainEvent + serde::de::DeserializeOwned>(stream: &StreamSpec) {
    for mut payload in valid_payloads(stream, E::TYPE) {
        payload["from_the_future"] = serde_json::json!({"nested": [1, 2, 3]});
        E::deserialize(&payload).unwrap_or_else(|error| panic!("{} {payload}: {error}", E::TYPE));
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn each_payload_differs_from_an_ordinary_one_in_one_place() {
        let document = json!({"name": {"type": "string", "enum": ["a", "b"]}});
        let schema = json!({
            "type": "object",
            "required": ["count", "name"],
            "properties": {
                "count": {"type": "integer", "minimum": 1, "maximum": 9},
                "name": {"$ref": "#/name"},
                "note": {"type": "null"},
            },
        });
        let expected = [
            json!({"count": 1, "name": "a", "note": null}),
            json!({"count": 1, "name": "a", "note": null, "from_the_future": {"nested": [1, 2, 3]}}),
            json!({"count": 9, "name": "a", "note": null}),
            json!({"count": 1, "name": "b", "note": null}),
            json!({"count": 1, "name": "a"}),
        ];
        assert_eq!(payloads::valid(&document, &schema), expected);
    }
}
