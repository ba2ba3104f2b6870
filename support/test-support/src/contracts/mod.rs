//! Contract tests for a service.
//!
//! [`assert_api`] compares a running service with the description of its HTTP API.
//!
//! `docs/contracts/<service>.asyncapi.json` says what a service publishes. [`assert_document`]
//! compares it with the event types of the service; run the test with `UPDATE_EXPECT=1` to write it
//! again. Its consumers check their handlers with [`assert_handlers`].

mod api;
mod changes;
mod consumer;
mod document;
mod event;
mod fields;
mod payloads;
mod schema;
#[cfg(test)]
mod tests;

use expect_test::expect_file;
use outbox_core::{Handlers, StreamSpec};

pub use self::api::assert_api;
pub use self::event::Event;
use self::payloads::Validator;
use crate::TEMPLATE;
use crate::catalog::Contract;

/// Asserts that the AsyncAPI document is current, and that `events` keep what it has promised:
///
/// - No field in the document is removed or renamed, changes its type, or becomes optional or
///   required, and no enum loses a value, unless the event has a new version. `UPDATE_EXPECT=1`
///   does not turn this check off.
/// - Each event matches its golden file, and both match its schema. An event may have more fields
///   than its golden file.
/// - No two events have the same `TYPE` and `VERSION`, and no other service has the stream's name or
///   subjects.
///
/// A failure names the field. For example, an `OffsetDateTime` without
/// `#[serde(with = "time::serde::rfc3339")]` fails, because its schema has the format `date-time`.
pub fn assert_document(stream: &StreamSpec, events: &[Event]) {
    event::assert_distinct(events);
    let contract = Contract::parse(document::of(stream, events)).unwrap();
    let path = Contract::path(stream.service());
    if path.exists() {
        changes::assert_compatible(&Contract::of(stream.service()).unwrap(), &contract);
    }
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
    assert_examples_are_valid(&contract);
    assert_has_one_producer(stream);
    // This comes last, because `UPDATE_EXPECT=1` makes it overwrite the document.
    let text = format!(
        "{}\n",
        serde_json::to_string_pretty(&contract.document).unwrap()
    );
    expect_file![path].assert_eq(&text);
}

/// Asserts that `handlers` fit the contract of the service that publishes `stream`. Pass the same
/// handlers that your service registers. Each event type of the contract must have a handler or be
/// ignored. For each type that has a handler:
///
/// - The producer publishes that type, and for the same type of aggregate.
/// - Each version that the producer publishes has a handler.
/// - Each handler's view reads the producer's examples, and also those with a field missing, null,
///   unknown or at a limit that the schema allows.
/// - The contract has each field of the view, under its name or an alias. This covers nested
///   structs, but not a struct with `#[serde(flatten)]`, a tuple, or an enum with `tag` or
///   `untagged`.
///
/// While a version is being introduced or retired, the producer does not publish it. Its view must
/// then read the version's golden file.
pub fn assert_handlers(stream: &StreamSpec, handlers: &Handlers) {
    assert_handlers_allowing(stream, handlers, &[]);
}

/// Like [`assert_handlers`], for a consumer that knows more than the contract on purpose, such as
/// one that is ahead of its producer. `unpublished` lists the event types and the fields that the
/// contract may lack, as in `["OrderShipped", "OrderCreated/total/tax"]`.
pub fn assert_handlers_allowing(stream: &StreamSpec, handlers: &Handlers, unpublished: &[&str]) {
    let contract = Contract::of(stream.service()).unwrap();
    assert_eq!(
        *stream, contract.stream,
        "the stream differs from its contract"
    );
    assert_has_one_producer(stream);
    consumer::assert_fits(&contract, handlers, unpublished);
}

fn assert_examples_are_valid(contract: &Contract) {
    for message in contract.messages() {
        let validator = Validator::new(contract, &message);
        for example in &message.examples {
            validator.check(example).unwrap_or_else(|error| {
                let kind = message.event_type;
                panic!(
                    "{kind} {example}: {error}\n\
                     If a release has published this event, a new field must be optional, or needs \
                     a new version of the event. Otherwise update the example in {}, and run this \
                     test once with UPDATE_EXPECT=1.",
                    event::golden_file(kind, message.version)
                )
            });
        }
    }
}

fn assert_has_one_producer(stream: &StreamSpec) {
    let service = stream.service();
    // The template never runs beside other services, so they may use its names.
    if service == TEMPLATE {
        return;
    }
    let subjects = format!("{}.", stream.subject_prefix);
    for Contract { stream: other, .. } in Contract::all().unwrap() {
        let other_service = other.service();
        if other_service == service {
            continue;
        }
        let other_subjects = format!("{}.", other.subject_prefix);
        assert!(
            !subjects.starts_with(&other_subjects) && !other_subjects.starts_with(&subjects),
            "{service} publishes to {subjects}> and {other_service} to {other_subjects}>, but a \
             subject belongs to one stream. Give each service its own subject_prefix."
        );
        assert!(
            stream.name != other.name,
            "{service} and {other_service} both publish to the stream {}. Give each service its own.",
            stream.name
        );
    }
}
