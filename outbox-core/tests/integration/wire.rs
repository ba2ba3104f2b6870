//! The wire form of events, seen from outside the crate.

use std::assert_matches;
use std::collections::BTreeMap;

use outbox_core::nats::WireError;
use outbox_core::{Envelope, EventContext, testing};
use serde_json::json;
use test_support::things::ThingHappened;
use uuid::Uuid;

fn envelope() -> Envelope {
    let mut context = EventContext::new("käse \"50%\"").with_traceparent(Some("00-1-2-01".into()));
    context.extensions.insert("tenantid".into(), "ä b".into());
    let mut envelope = testing::envelope(Uuid::now_v7(), 7, &ThingHappened(json!({}))).unwrap();
    envelope.version = 3;
    envelope.time = "2026-01-02T03:04:05.000006Z".into();
    envelope.context = context;
    envelope
}

#[test]
fn an_event_reads_back_as_it_was_written() {
    let written = envelope();
    let message = written.to_message("things").unwrap();
    assert_eq!(message.subject, "things.ThingHappened");
    assert_eq!(message.headers["ce-sequence"], "0000000000000000007");
    let mut read = Envelope::read(&message).unwrap();
    read.attributes.clear();
    assert_eq!(read, written);
}

#[test]
fn header_values_are_visible_ascii_on_the_wire() {
    let message = envelope().to_message("things").unwrap();
    assert_eq!(
        message.headers["ce-correlationid"],
        "k%C3%A4se%20%2250%25%22"
    );
    assert!(
        message
            .headers
            .values()
            .all(|value| value.bytes().all(|b| b.is_ascii_graphic()))
    );
}

#[test]
fn a_quoted_header_is_unquoted_and_then_percent_decoded() {
    for (header, expected) in [
        (r#""a b""#, "a b"),
        (r#""a \"b\" \\ %C3%A4""#, r#"a "b" \ ä"#),
        ("%22a%22", r#""a""#),
        (r#""a" and "b""#, r#""a" and "b""#),
        (r#""open\""#, r#""open\""#),
    ] {
        let mut message = envelope().to_message("things").unwrap();
        message.headers.insert("ce-subject".into(), header.into());
        assert_eq!(Envelope::read(&message).unwrap().aggregate.key, expected);
    }
}

#[test]
fn a_type_that_cannot_be_part_of_a_subject_is_refused() {
    for event_type in ["", "a b", "*", ">", "naïve", "a\0"] {
        let mut event = envelope();
        event.event_type = event_type.into();
        let message = event.to_message("things");
        assert_matches!(message, Err(WireError::Subject(refused)) if refused == event_type);
    }
}

#[test]
fn a_message_without_a_needed_attribute_names_it() {
    for name in [
        "ce-specversion",
        "ce-id",
        "ce-source",
        "ce-type",
        "ce-subject",
        "ce-sequence",
        "ce-aggregatetype",
        "ce-dataschemaversion",
    ] {
        let mut message = envelope().to_message("things").unwrap();
        message.headers.remove(name);
        assert_eq!(
            Envelope::read(&message).unwrap_err().to_string(),
            format!("header {name} is missing")
        );
    }
}

#[test]
fn malformed_attributes_are_refused_one_by_one() {
    for (name, value, problem) in [
        ("ce-specversion", "0.3", "not 1.0"),
        ("ce-id", "7", "not a UUID"),
        ("ce-subject", "", "empty"),
        ("ce-sequence", "0", "below 1"),
        ("ce-sequence", "9223372036854775808", "not a number"),
        ("ce-dataschemaversion", "-1", "not a number"),
        ("ce-source", "", "empty"),
        ("ce-type", "%00", "not percent-encoded UTF-8"),
        ("ce-type", "%ff", "not percent-encoded UTF-8"),
    ] {
        let mut message = envelope().to_message("things").unwrap();
        message.headers.insert(name.into(), value.into());
        let error = Envelope::read(&message).unwrap_err().to_string();
        assert_eq!(error, format!("header {name} is {problem}"), "{value}");
    }
}

#[test]
fn the_error_for_a_payload_that_is_encoded_twice_does_not_quote_it() {
    let twice = ThingHappened(r#"{"card":"secret"}"#.into());
    let event = testing::envelope(42, 1, &twice).unwrap();

    let error = event.payload::<BTreeMap<String, String>>(1).unwrap_err();

    assert_eq!(
        error.to_string(),
        "payload is not a valid ThingHappened: invalid type: string, expected a map at line 1 column 23"
    );
}
