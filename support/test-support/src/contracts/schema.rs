//! Reads a JSON Schema as the JSON that it allows, whichever Rust types have produced it.

use std::collections::BTreeMap;

use serde_json::{Value, json};

use crate::catalog::Contract;

/// In a path, this stands for each item of a list and for each value of a map.
pub(crate) const EACH: &str = "*";

/// The alternatives that `schema` allows. Each *form* is a schema with at most one `type` and one
/// `const`, and without `$ref`, `oneOf` or `allOf` at its top. For example, an `Option` of an enum
/// has the form `null`, and one form for each variant.
pub(crate) fn forms(contract: &Contract, schema: &Value) -> Vec<Value> {
    let forms_of = |schema: &Value| forms(contract, schema);
    let target = contract.resolve(schema);
    if target != schema {
        return forms_of(target);
    }
    if let Some(alternatives) = schema["oneOf"].as_array().or(schema["anyOf"].as_array()) {
        return alternatives.iter().flat_map(forms_of).collect();
    }
    if let Some(flattened) = schema["allOf"].as_array() {
        let mut all = vec![json!({})];
        for part in flattened.iter().map(forms_of) {
            all = all
                .iter()
                .flat_map(|whole| part.iter().map(|form| merge(whole, form)))
                .collect();
        }
        return all;
    }
    for (list, keyword) in [("type", "type"), ("enum", "const")] {
        if let Some(choices) = schema[list].as_array() {
            let with_choice = |choice: &Value| {
                let mut form = schema.clone();
                form[list] = Value::Null;
                form[keyword] = choice.clone();
                forms_of(&form)
            };
            return choices.iter().flat_map(with_choice).collect();
        }
    }
    vec![schema.clone()]
}

/// Adds what `part` says to `whole`.
fn merge(whole: &Value, part: &Value) -> Value {
    let mut merged = whole.clone();
    for (keyword, value) in part.as_object().into_iter().flatten() {
        match keyword.as_str() {
            "properties" => {
                for (name, field) in value.as_object().into_iter().flatten() {
                    merged[keyword][name] = field.clone();
                }
            }
            "required" => merged[keyword] = required(whole).chain(required(part)).collect(),
            // A flattened `None` adds nothing to the object.
            "type" if whole["type"] == "object" => {}
            _ => merged[keyword] = value.clone(),
        }
    }
    merged
}

/// The names of the fields that a form requires.
pub(crate) fn required(form: &Value) -> impl Iterator<Item = &str> {
    let names = form["required"].as_array().into_iter().flatten();
    names.filter_map(Value::as_str)
}

/// The schemas of what a form contains, by the name of a field, the index in a tuple, or [`EACH`].
pub(crate) fn parts(form: &Value) -> BTreeMap<String, &Value> {
    let mut parts = BTreeMap::new();
    for (name, field) in form["properties"].as_object().into_iter().flatten() {
        parts.insert(name.clone(), field);
    }
    let tuple = form["prefixItems"].as_array().into_iter().flatten();
    for (index, item) in tuple.enumerate() {
        parts.insert(index.to_string(), item);
    }
    for keyword in ["items", "additionalProperties"] {
        if form[keyword].is_object() {
            parts.insert(EACH.to_owned(), &form[keyword]);
        }
    }
    parts
}
