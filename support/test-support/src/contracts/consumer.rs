//! Compares the handlers of a consumer with the contract of its producer.

use std::collections::BTreeSet;

use outbox_core::Handlers;
use outbox_core::internal::{Ignored, View};
use serde_json::Value;

use super::{event, fields, payloads};
use crate::catalog::{Contract, Message};

pub(crate) fn assert_fits(contract: &Contract, handlers: &Handlers, unpublished: &[&str]) {
    let views = handlers.views();
    let mut handled = BTreeSet::new();
    for view in &views {
        let (event_type, version) = (view.event_type, view.version);
        assert!(
            handled.insert((event_type, version)),
            "two handlers have the TYPE {event_type} and the VERSION {version}. If you have copied \
             a view, give the copy the TYPE of its own event."
        );
    }
    for view in &views {
        assert_view(contract, view, unpublished);
    }
    let nothing = Ignored::default();
    assert_nothing_waits(contract, &handled, handlers.ignored().unwrap_or(&nothing));
}

fn assert_view(contract: &Contract, view: &View, unpublished: &[&str]) {
    let producer = contract.stream.service();
    let (event_type, version) = (view.event_type, view.version);
    let published: Vec<_> = contract
        .messages()
        .filter(|message| message.event_type == event_type)
        .collect();
    if published.is_empty() {
        assert!(
            unpublished.contains(&event_type),
            "{producer} does not publish {event_type}, so its handler would never run. {}",
            how_to_allow(event_type)
        );
        return;
    }
    for message in &published {
        assert_eq!(
            view.aggregate_type, message.aggregate_type,
            "AGGREGATE of {event_type} differs from the contract, \
             so each such event would become a dead letter"
        );
    }
    let Some(message) = published.iter().find(|message| message.version == version) else {
        let golden = event::golden(event_type, version).unwrap_or_else(|| {
            panic!(
                "{producer} does not publish version {version} of {event_type}. Correct VERSION, \
                 or, if that version is still to come, write an example of it into {}.",
                event::golden_file(event_type, version)
            )
        });
        assert_reads(view, &golden);
        return;
    };
    for payload in payloads::valid(contract, message) {
        assert_reads(view, &payload);
    }
    assert_fields_exist(contract, message, view, unpublished);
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

fn assert_fields_exist(
    contract: &Contract,
    message: &Message<'_>,
    view: &View,
    unpublished: &[&str],
) {
    for (field, known) in fields::unknown(contract, message, view) {
        assert!(
            unpublished.contains(&field.as_str()),
            "{} does not publish the field {field}, so the view would always get None or the \
             default. In that place, the contract has {known:?}. {}",
            contract.stream.service(),
            how_to_allow(&field)
        );
    }
}

fn how_to_allow(name: &str) -> String {
    format!(
        "Check the spelling. If your service is ahead of the contract on purpose, call \
         assert_handlers_allowing with &[{name:?}]."
    )
}

fn assert_nothing_waits(contract: &Contract, handled: &BTreeSet<(&str, u32)>, ignored: &Ignored) {
    let producer = contract.stream.service();
    let mut undecided = BTreeSet::new();
    for message in contract.messages() {
        let (event_type, version) = (message.event_type, message.version);
        if handled.iter().any(|(kind, _)| *kind == event_type) {
            assert!(
                handled.contains(&(event_type, version)),
                "{producer} publishes version {version} of {event_type}, which has no handler, \
                 so each such event would wait, and so would the later events of its aggregate"
            );
        } else if !ignored.others && !ignored.types.iter().any(|kind| kind == event_type) {
            undecided.insert(event_type);
        }
    }
    if undecided.is_empty() {
        return;
    }
    // By itself, such a name is no fault: its type may be retired, or still to come.
    let mut unknown = ignored.types.clone();
    unknown.retain(|kind| contract.messages().all(|other| other.event_type != kind));
    let hint = if unknown.is_empty() {
        String::new()
    } else {
        format!("\nYour list has {unknown:?}, which the contract lacks. Check the spelling.")
    };
    let undecided = Vec::from_iter(undecided);
    panic!(
        "{producer} publishes {}, which your handlers neither handle nor ignore, so each such event \
         would wait, and so would the later events of its aggregate. Register a handler, or, if you \
         do not need these events, add .ignoring(&{undecided:?}) to your handlers.{hint}",
        undecided.join(", ")
    );
}
