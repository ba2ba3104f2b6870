//! One kind of event: an example, and the schema of its type.

use outbox_core::{DomainEvent, Envelope, EventContext, StreamSpec, testing};
use serde_json::{Value, json};
use utoipa::ToSchema;
use uuid::uuid;

use crate::workspace;

/// A kind of event that a service publishes.
#[derive(Debug)]
pub struct Event {
    pub(crate) name: String,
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
        Self::with_golden(example, golden(E::TYPE, E::VERSION))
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
                "{} differs from its golden file at '{path}'\n  example: {}\n  golden file: {}",
                self.kind, self.payload, self.golden
            );
        }
    }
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

pub(crate) fn golden(kind: &str, version: u32) -> Value {
    let file = format!("docs/contracts/{kind}.v{version}.json");
    let golden = std::fs::read_to_string(workspace().join(&file))
        .unwrap_or_else(|error| panic!("{file}: {error}"));
    serde_json::from_str(&golden).unwrap_or_else(|error| panic!("{file}: {error}"))
}
