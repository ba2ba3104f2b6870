//! One kind of event: an example, and the schema of its type.

use std::collections::HashMap;
use std::io::ErrorKind;

use outbox_core::{DomainEvent, Envelope, EventContext, StreamSpec, testing};
use serde_json::{Value, json};
use utoipa::ToSchema;
use uuid::uuid;

use super::schema::parts;
use crate::workspace;

/// A kind of event that a service publishes.
#[derive(Debug)]
pub struct Event {
    /// The name of its schema.
    pub(crate) name: String,
    /// The struct, with its module.
    rust_type: &'static str,
    pub(crate) kind: &'static str,
    pub(crate) version: u32,
    pub(crate) aggregate: &'static str,
    pub(crate) payload: Value,
    /// The event as the first release with this version wrote it. Streams and outboxes hold such
    /// events.
    pub(crate) golden: Value,
    /// Its own schema and those that it refers to, by name.
    pub(crate) schemas: Vec<(String, Value)>,
    /// The example as the first event of an aggregate.
    envelope: Envelope,
}

impl Event {
    /// Describes the event type of `example`.
    pub fn of<E: serde::Serialize + DomainEvent + ToSchema>(example: &E) -> Self {
        let golden = golden(E::TYPE, E::VERSION).unwrap_or_else(|| {
            panic!(
                "the golden file {} is missing. If this event or version is new, create the file \
                 with this example. If a release has published it, restore the file.\n{:#}",
                golden_file(E::TYPE, E::VERSION),
                json!(example)
            )
        });
        Self::with_golden(example, golden)
    }

    pub(crate) fn with_golden<E: serde::Serialize + DomainEvent + ToSchema>(
        example: &E,
        golden: Value,
    ) -> Self {
        let name = E::name().into_owned();
        let mut schemas = Vec::new();
        E::schemas(&mut schemas);
        schemas.push((name.clone(), E::schema()));
        let schemas = schemas
            .into_iter()
            .map(|(name, schema)| (name, json!(schema)))
            .collect();
        let payload = json!(example);
        let key = uuid!("0199c0de-0000-7000-8000-000000000001");
        Self {
            name,
            rust_type: std::any::type_name::<E>(),
            kind: E::TYPE,
            version: E::VERSION,
            aggregate: E::AGGREGATE,
            payload,
            golden,
            schemas,
            envelope: testing::envelope(key, 1, example).unwrap(),
        }
    }

    /// The headers with which the relay sends the example.
    pub(crate) fn headers(&self, stream: &StreamSpec) -> Value {
        let traceparent = "00-4bf92f3577b34da6a3ce929d0e0e4736-00f067aa0ba902b7-01";
        let mut envelope = self.envelope.clone();
        envelope.id = uuid!("0199c0de-0000-7000-8000-00000000000e");
        envelope.source = stream.source.clone();
        envelope.time = "2026-11-30T18:13:53.477843Z".to_owned();
        envelope.context = EventContext::new("0199c0de-0000-7000-8000-00000000000c")
            .with_traceparent(Some(traceparent.to_owned()));
        json!(envelope.to_message(&stream.subject_prefix).unwrap().headers)
    }

    /// Fails if a field of the golden file has another name or value now.
    pub(crate) fn assert_golden(&self) {
        if let Some(path) = first_difference(&self.payload, &self.golden) {
            panic!(
                "{} differs from its golden file at '{path}'\n  example: {}\n  golden file: {}\n\
                 If a release has published this event, leave {} as it is: undo the change, or \
                 give the event a new version. Edit that file only before the event's first release.",
                self.kind,
                self.payload,
                self.golden,
                golden_file(self.kind, self.version)
            );
        }
    }
}

/// Fails if consumers could not tell two events apart, or if the document would describe only one of
/// two structs.
pub(crate) fn assert_distinct(events: &[Event]) {
    let mut rust_types = HashMap::new();
    for event in events {
        let (kind, version, second) = (event.kind, event.version, event.rust_type);
        let first = *rust_types.entry((kind, version)).or_insert(second);
        assert!(
            first == second,
            "{first} and {second} both have the TYPE {kind} and the VERSION {version}, so consumers \
             would take one for the other. Give each event its own TYPE."
        );
    }
    let mut messages = HashMap::new();
    let mut fields = HashMap::new();
    for event in events {
        let first = *messages.entry(&event.name).or_insert(event.rust_type);
        assert!(first == event.rust_type, "{}", shared_name(&event.name));
        for (name, schema) in &event.schemas {
            let second = Vec::from_iter(parts(schema).into_keys());
            let first = fields.entry(name).or_insert_with(|| second.clone());
            assert!(*first == second, "{}", shared_name(name));
        }
    }
}

fn shared_name(name: &str) -> String {
    format!(
        "two structs have the name {name}, so the contract would describe only one of them. Give \
         one another name, for example with #[schema(as = ...)]."
    )
}

/// Returns the path, such as `/total/amount`, of the first field of `old` that `new` lacks or has
/// with another value.
fn first_difference(new: &Value, old: &Value) -> Option<String> {
    let Some(fields) = old.as_object() else {
        return (new != old).then(String::new);
    };
    fields.iter().find_map(|(name, old_field)| {
        let rest = match new.get(name) {
            Some(new_field) => first_difference(new_field, old_field)?,
            None => String::new(),
        };
        Some(format!("/{name}{rest}"))
    })
}

pub(crate) fn golden_file(kind: &str, version: u32) -> String {
    format!("docs/contracts/{kind}.v{version}.json")
}

/// The content of a golden file, or `None` if the file does not exist.
pub(crate) fn golden(kind: &str, version: u32) -> Option<Value> {
    let file = golden_file(kind, version);
    let text = match std::fs::read_to_string(workspace().join(&file)) {
        Ok(text) => text,
        Err(error) if error.kind() == ErrorKind::NotFound => return None,
        Err(error) => panic!("{file}: {error}"),
    };
    Some(serde_json::from_str(&text).unwrap_or_else(|error| panic!("{file}: {error}")))
}
