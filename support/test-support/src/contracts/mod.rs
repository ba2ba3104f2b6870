//! Contract tests for a service.
//!
//! [`assert_api`] compares a running service with the description of its HTTP API.
//!
//! `docs/contracts/<service>.asyncapi.json` says what a service publishes. [`assert_document`]
//! compares it with the event types of the service; run the test with `UPDATE_EXPECT=1` to write it
//! again. Its consumers check their handlers with [`assert_handlers`].

mod api;
mod document;
mod event;
mod payloads;

use expect_test::expect_file;
use outbox_core::internal::View;
use outbox_core::{Handlers, StreamSpec};
use serde_json::Value;

pub use self::api::assert_api;
pub use self::event::Event;
use self::payloads::Validator;
use crate::catalog::Contract;

/// Asserts that the AsyncAPI document is current, that each event matches its golden file, and that
/// both match its schema. An event may have more fields than its golden file.
///
/// A failure names the field. For example, an `OffsetDateTime` without
/// `#[serde(with = "time::serde::rfc3339")]` fails, because its schema has the format `date-time`.
pub fn assert_document(stream: &StreamSpec, events: &[Event]) {
    for event in events {
        event.assert_golden();
        for header in event.headers(stream).as_object().unwrap().keys() {
            let is_described = document::headers()["properties"].get(header).is_some();
            assert!(
                is_described,
                "the document does not describe the header {header}"
            );
        }
    }
    let contract = Contract::parse(document::of(stream, events)).unwrap();
    for message in contract.messages() {
        let validator = Validator::new(&contract, &message);
        for example in &message.examples {
            validator.check(example).unwrap_or_else(|error| {
                let (kind, version) = (message.event_type, message.version);
                panic!(
                    "{kind} {example}: {error}\n\
                         If no release has published this event yet, update its example in \
                         docs/contracts/{kind}.v{version}.json, and run this test once with \
                         UPDATE_EXPECT=1. Otherwise a new field must be optional, or needs a new \
                         version of the event."
                )
            });
        }
    }
    let text = format!(
        "{}\n",
        serde_json::to_string_pretty(&contract.document).unwrap()
    );
    expect_file![Contract::path(stream.service())].assert_eq(&text);
}

/// Asserts that `handlers` fit the contract of the service that publishes `stream`. Pass the same
/// handlers that your service registers. For each event type that has a handler:
///
/// - The producer publishes that type, and for the same type of aggregate.
/// - Each version that the producer publishes has a handler.
/// - Each handler's view reads the producer's examples, and also those with a field missing, null,
///   unknown or at a limit that the schema allows.
///
/// While a version is being introduced or retired, the producer does not publish it. Its view must
/// then read the version's golden file.
pub fn assert_handlers(stream: &StreamSpec, handlers: &Handlers) {
    let contract = Contract::of(stream.service()).unwrap();
    assert_eq!(
        *stream, contract.stream,
        "the stream differs from its contract"
    );
    assert_views(&contract, &handlers.views());
}

fn assert_views(contract: &Contract, views: &[View]) {
    let producer = contract.stream.service();
    for view in views {
        let event_type = view.event_type;
        let published: Vec<_> = contract
            .messages()
            .filter(|message| message.event_type == event_type)
            .collect();
        assert!(
            !published.is_empty(),
            "{producer} does not publish {event_type}, so its handler would never run"
        );
        for message in &published {
            let version = message.version;
            assert!(
                views
                    .iter()
                    .any(|view| (view.event_type, view.version) == (event_type, version)),
                "{producer} publishes version {version} of {event_type}, which has no handler, \
                 so each such event would become a dead letter"
            );
            assert_eq!(
                view.aggregate_type, message.aggregate_type,
                "AGGREGATE of {event_type} differs from the contract, \
                 so each such event would become a dead letter"
            );
        }
        let payloads = match published
            .iter()
            .find(|message| message.version == view.version)
        {
            Some(message) => payloads::valid(contract, message),
            None => vec![event::golden(event_type, view.version)],
        };
        for payload in &payloads {
            assert_reads(view, payload);
        }
    }
}

fn assert_reads(view: &View, payload: &Value) {
    // With one field on each line, the line of serde's error shows the field.
    let text = format!("{payload:#}");
    if let Err(error) = (view.read)(text.as_bytes()) {
        let line = text.lines().nth(error.line().saturating_sub(1));
        let line = line.unwrap_or_default().trim();
        panic!("{} {payload}, at {line}: {error}", view.event_type);
    }
}

#[cfg(test)]
#[allow(dead_code, reason = "the views are only deserialised")]
mod tests {
    use outbox_core::DomainEvent;
    use serde::de::DeserializeOwned;
    use serde::{Deserialize, Serialize};
    use serde_json::json;
    use utoipa::ToSchema;

    use super::*;

    fn stream() -> StreamSpec {
        StreamSpec {
            name: "PARCELS".into(),
            subject_prefix: "parcels".into(),
            source: "/test".into(),
        }
    }

    #[derive(Serialize, Deserialize, ToSchema)]
    struct Address {
        lines: Vec<String>,
    }

    #[derive(Serialize, Deserialize, ToSchema)]
    enum Speed {
        Standard,
        Express,
    }

    /// Version 2 of the template's event, whose version 1 has a golden file.
    #[derive(Serialize, Deserialize, ToSchema)]
    struct Packed {
        is_gift: bool,
        kilograms: f64,
        speed: Speed,
        address: Option<Address>,
    }

    #[derive(Deserialize)]
    struct Version1 {
        parcel_id: uuid::Uuid,
    }

    #[derive(Deserialize)]
    struct NeedsAddress {
        address: Address,
    }

    #[derive(Deserialize)]
    enum OnlyStandard {
        Standard,
    }

    #[derive(Deserialize)]
    struct KnowsOneSpeed {
        speed: OnlyStandard,
    }

    #[derive(Serialize, ToSchema)]
    struct Promised {
        #[schema(value_type = String, format = Date)]
        day: Value,
        #[schema(value_type = String, format = DateTime)]
        promised_at: Value,
    }

    macro_rules! views {
        ($($view:ty: $version:literal),*) => {$(
            impl DomainEvent for $view {
                const AGGREGATE: &'static str = "parcel";
                const TYPE: &'static str = "ParcelPacked";
                const VERSION: u32 = $version;
            }
        )*};
    }
    views!(Packed: 2, Version1: 1, NeedsAddress: 2, KnowsOneSpeed: 2, Promised: 3);

    fn contract() -> Contract {
        let address = Some(Address {
            lines: vec!["1 Main Street".to_owned()],
        });
        let example = Packed {
            is_gift: true,
            kilograms: 0.5,
            speed: Speed::Standard,
            address,
        };
        let event = Event::with_golden(&example, json!(example));
        Contract::parse(document::of(&stream(), &[event])).unwrap()
    }

    fn view<E: DomainEvent + DeserializeOwned>() -> View {
        View {
            aggregate_type: E::AGGREGATE,
            event_type: E::TYPE,
            version: E::VERSION,
            read: |payload| serde_json::from_slice::<E>(payload).map(drop),
        }
    }

    #[test]
    fn a_view_reads_booleans_floats_arrays_and_optional_structs() {
        assert_views(&contract(), &[view::<Packed>()]);
    }

    #[test]
    fn a_view_of_a_retired_version_reads_its_golden_file() {
        assert_views(&contract(), &[view::<Version1>(), view::<Packed>()]);
    }

    #[test]
    #[should_panic(expected = "publishes version 2 of ParcelPacked, which has no handler")]
    fn the_published_version_needs_a_handler() {
        assert_views(&contract(), &[view::<Version1>()]);
    }

    #[test]
    #[should_panic(expected = "AGGREGATE of ParcelPacked differs from the contract")]
    fn a_view_must_name_the_aggregate_of_the_contract() {
        let mut view = view::<Packed>();
        view.aggregate_type = "parcels";
        assert_views(&contract(), &[view]);
    }

    #[test]
    #[should_panic(expected = "does not publish ParcelPaked")]
    fn a_view_must_name_a_type_of_the_contract() {
        let mut view = view::<Packed>();
        view.event_type = "ParcelPaked";
        assert_views(&contract(), &[view]);
    }

    #[test]
    #[should_panic(expected = "missing field `address`")]
    fn a_view_must_not_require_an_optional_field() {
        assert_views(&contract(), &[view::<NeedsAddress>()]);
    }

    #[test]
    #[should_panic(expected = r#"at "speed": "Express": unknown variant `Express`"#)]
    fn a_view_must_know_every_variant() {
        assert_views(&contract(), &[view::<KnowsOneSpeed>()]);
    }

    /// The golden file has the same values as the example, so only the schema can object.
    fn assert_promised(day: Value, promised_at: Value) {
        let example = Promised { day, promised_at };
        let event = Event::with_golden(&example, json!(example));
        assert_document(&stream(), &[event]);
    }

    #[test]
    #[should_panic(expected = "Promised/properties/day/type]: want string, but got array")]
    fn a_field_of_another_type_than_its_schema_is_named() {
        assert_promised(json!([2027, 152]), json!("2027-05-30T12:00:00Z"));
    }

    #[test]
    #[should_panic(expected = "Promised/properties/day/format]: '1 June 2027' is not valid date")]
    fn a_date_that_is_not_iso_8601_is_named() {
        assert_promised(json!("1 June 2027"), json!("2027-05-30T12:00:00Z"));
    }

    /// The time crate writes an `OffsetDateTime` like this unless the field has an attribute.
    #[test]
    #[should_panic(expected = "Promised/properties/promised_at/format]: '2027-05-30 12:00:00.0")]
    fn a_timestamp_that_is_not_rfc_3339_is_named() {
        assert_promised(
            json!("2027-06-01"),
            json!("2027-05-30 12:00:00.0 +00:00:00"),
        );
    }

    #[test]
    #[should_panic(expected = "differs from its golden file at '/address/lines'")]
    fn a_field_that_differs_from_the_golden_file_is_named() {
        let example = Packed {
            is_gift: true,
            kilograms: 0.5,
            speed: Speed::Standard,
            address: Some(Address { lines: Vec::new() }),
        };
        let golden = json!({"is_gift": true, "address": {"lines": ["1 Main Street"]}});
        Event::with_golden(&example, golden).assert_golden();
    }
}
