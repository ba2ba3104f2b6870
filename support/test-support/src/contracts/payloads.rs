//! The payloads that a consumer must read: the producer's examples, and their variations that the
//! schema allows.
//!
//! The variations are guesses, such as "without this field". A JSON Schema library decides which of
//! them are valid, so any schema works.

use boon::{Compiler, SchemaIndex, Schemas};
use serde_json::{Value, json};

use crate::catalog::{Contract, Message};

/// The library knows each document by a URL.
const DOCUMENT: &str = "urn:contract";

pub(crate) struct Validator {
    schemas: Schemas,
    index: SchemaIndex,
}

impl Validator {
    pub fn new(contract: &Contract, message: &Message<'_>) -> Self {
        let mut compiler = Compiler::new();
        compiler.enable_format_assertions();
        compiler
            .add_resource(DOCUMENT, contract.document.clone())
            .unwrap();
        let mut schemas = Schemas::new();
        let location = format!("{DOCUMENT}{}", message.schema["$ref"].as_str().unwrap());
        let index = compiler
            .compile(&location, &mut schemas)
            .unwrap_or_else(|error| panic!("{error:#}"));
        Self { schemas, index }
    }

    pub fn check(&self, payload: &Value) -> Result<(), String> {
        self.schemas
            .validate(payload, self.index)
            .map_err(|error| format!("{error:#}"))
    }
}

/// The examples of `message`, and each valid payload that differs from an example in one field.
pub(crate) fn valid(contract: &Contract, message: &Message<'_>) -> Vec<Value> {
    let validator = Validator::new(contract, message);
    let mut payloads = Vec::new();
    for &example in &message.examples {
        payloads.push(example.clone());
        payloads.extend(
            variations(contract, example)
                .into_iter()
                .filter(|payload| validator.check(payload).is_ok()),
        );
    }
    payloads
}

fn variations(contract: &Contract, value: &Value) -> Vec<Value> {
    let mut all = Vec::new();
    if let Some(fields) = value.as_object() {
        for (name, field) in fields {
            let mut without = fields.clone();
            without.remove(name);
            all.push(without.into());
            for other in guesses(contract, name)
                .into_iter()
                .chain(variations(contract, field))
            {
                let mut changed = value.clone();
                changed[name] = other;
                all.push(changed);
            }
        }
        let mut extended = value.clone();
        extended["from_the_future"] = json!({"nested": [1, 2, 3]});
        all.push(extended);
    }
    if let Some(first) = value.as_array().and_then(|items| items.first()) {
        all.extend(
            variations(contract, first)
                .into_iter()
                .map(|item| json!([item])),
        );
    }
    all
}

/// Values that a field of this name may have: some extremes, and the limits and variants that its
/// schemas name.
fn guesses(contract: &Contract, name: &str) -> Vec<Value> {
    let mut values = vec![
        Value::Null,
        json!([]),
        json!(""),
        json!("\" \\ \u{202e} \u{1f642}"),
        json!("long ".repeat(1_000)),
    ];
    for (_, schema) in contract.document["components"]["schemas"]
        .as_object()
        .into_iter()
        .flatten()
    {
        values.extend(schema["enum"].as_array().into_iter().flatten().cloned());
        let field = contract.resolve(&schema["properties"][name]);
        values.extend(
            ["minimum", "maximum"]
                .iter()
                .filter_map(|limit| field.get(limit))
                .cloned(),
        );
    }
    values
}
