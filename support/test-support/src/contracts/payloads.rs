//! Generates payloads from a schema.

use serde_json::{Value, json};

/// Valid values of a schema: the first one is ordinary, each other one differs from it in one place.
pub(crate) fn valid(document: &Value, schema: &Value) -> Vec<Value> {
    if let Some(reference) = schema["$ref"].as_str() {
        let pointer = reference.trim_start_matches('#');
        return valid(document, document.pointer(pointer).unwrap_or_else(|| panic!("{reference} is nowhere")));
    }
    if let Some(values) = schema["enum"].as_array() {
        return values.clone();
    }
    let kinds = match &schema["type"] {
        Value::Array(kinds) => kinds.clone(),
        kind => vec![kind.clone()],
    };
    kinds.iter().flat_map(|kind| of_kind(document, schema, kind.as_str().unwrap_or_default())).collect()
}

fn of_kind(document: &Value, schema: &Value, kind: &str) -> Vec<Value> {
    match (kind, schema["format"].as_str()) {
        ("object", _) => objects(document, schema),
        ("integer", _) => {
            let limit = |name: &str, default: i64| schema[name].as_i64().unwrap_or(default);
            vec![json!(limit("minimum", i64::MIN)), json!(limit("maximum", i64::MAX))]
        }
        ("string", Some("uuid")) => {
            vec![json!("0199c0de-0000-7000-8000-000000000001"), json!("ffffffff-ffff-ffff-ffff-ffffffffffff")]
        }
        ("string", _) if schema["pattern"].is_string() => schema["examples"].as_array().cloned().unwrap_or_default(),
        ("string", None) => vec![json!(""), json!("\" \\ \u{202e} \u{1f642}"), json!("long ".repeat(1_000))],
        ("null", _) => vec![Value::Null],
        _ => panic!("no rule makes a value of {schema}"),
    }
}

fn objects(document: &Value, schema: &Value) -> Vec<Value> {
    let properties = schema["properties"].as_object().cloned().unwrap_or_default();
    let values = |name: &str| valid(document, &properties[name]);
    let ordinary: Value = properties.keys().map(|name| (name.clone(), values(name).swap_remove(0))).collect();
    let with = |name: &str, value: Value| {
        let mut changed = ordinary.clone();
        changed[name] = value;
        changed
    };
    let mut all = vec![ordinary.clone(), with("from_the_future", json!({"nested": [1, 2, 3]}))];
    for name in properties.keys() {
        all.extend(values(name).into_iter().skip(1).map(|value| with(name, value)));
        if !schema["required"].as_array().is_some_and(|required| required.contains(&json!(name))) {
            let mut without = ordinary.clone();
            without.as_object_mut().unwrap().remove(name);
            all.push(without);
        }
    }
    all
}
