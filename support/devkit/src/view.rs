//! A consumer's view of an event: Rust types for a payload's JSON Schema.

use std::collections::BTreeMap;

use heck::{ToSnakeCase, ToUpperCamelCase};
use serde_json::Value;
use test_support::catalog::Contract;

use crate::template::Scope;

/// Keeps a field whose schema has no plain Rust type, such as a tagged union.
const ANY: &str = "serde_json::Value";

/// Those that fields are often named after. If one is missing here, the build of the new service
/// fails and says so.
const KEYWORDS: [&str; 12] = [
    "as", "box", "crate", "final", "for", "in", "loop", "match", "move", "ref", "self", "type",
];

/// The types for the events that a service reads from one stream.
pub(crate) struct Views<'a> {
    contract: &'a Contract,
    /// The fields of each struct that an event contains, by the struct's name.
    nested: BTreeMap<String, Vec<Scope>>,
    /// Some field has the type [`ANY`].
    pub needs_serde_json: bool,
}

impl<'a> Views<'a> {
    pub fn new(contract: &'a Contract) -> Self {
        Self {
            contract,
            nested: BTreeMap::new(),
            needs_serde_json: false,
        }
    }

    /// The substitutions for each field of the struct `owner`.
    pub fn fields(&mut self, owner: &str, schema: &Value) -> Vec<Scope> {
        let schema = self.contract.resolve(schema);
        let mut fields = Vec::new();
        for (name, field) in schema["properties"].as_object().into_iter().flatten() {
            let mut rust_type =
                self.rust_type(&format!("{owner}{}", name.to_upper_camel_case()), field);
            let is_required = schema["required"]
                .as_array()
                .is_some_and(|names| names.iter().any(|other| other == name));
            if !is_required {
                rust_type = optional(rust_type);
            }
            fields.push(Scope::of([
                ("pub sample_id", declaration(name)),
                ("uuid::Uuid", rust_type),
            ]));
        }
        // A flattened struct.
        for part in schema["allOf"].as_array().into_iter().flatten() {
            fields.extend(self.fields(owner, part));
        }
        fields
    }

    /// The substitutions for each nested struct.
    pub fn into_nested(self) -> Vec<Scope> {
        let scopes = self.nested.into_iter().map(|(name, fields)| {
            let mut scope = Scope::of([("SamplePart", name)]);
            scope.regions.insert("for each field", fields);
            scope
        });
        scopes.collect()
    }

    /// `name` is for a struct whose schema has no name of its own.
    fn rust_type(&mut self, name: &str, schema: &Value) -> String {
        if let Some(path) = schema["$ref"].as_str() {
            let name = path
                .rsplit('/')
                .next()
                .unwrap_or(name)
                .to_upper_camel_case();
            return self.rust_type(&name, self.contract.resolve(schema));
        }
        // utoipa writes an optional struct as `oneOf` null and the struct, and an optional scalar
        // with two types.
        if let Some([one, other]) = schema["oneOf"].as_array().map(Vec::as_slice) {
            if one["type"] == "null" {
                return optional(self.rust_type(name, other));
            }
            if other["type"] == "null" {
                return optional(self.rust_type(name, one));
            }
        }
        if let Some([kind, null]) = schema["type"].as_array().map(Vec::as_slice)
            && null == "null"
        {
            return optional(self.plain_type(name, kind.as_str(), schema));
        }
        self.plain_type(name, schema["type"].as_str(), schema)
    }

    fn plain_type(&mut self, name: &str, kind: Option<&str>, schema: &Value) -> String {
        match kind {
            Some("string") if schema["format"] == "uuid" => "uuid::Uuid".to_owned(),
            Some("string") => "String".to_owned(),
            Some("boolean") => "bool".to_owned(),
            Some("integer") => "i64".to_owned(),
            Some("number") => "f64".to_owned(),
            Some("array") => format!(
                "Vec<{}>",
                self.rust_type(&format!("{name}Item"), &schema["items"])
            ),
            Some("object") if schema["properties"].is_object() => {
                // The entry comes first, because a struct may contain itself.
                if !self.nested.contains_key(name) {
                    self.nested.insert(name.to_owned(), Vec::new());
                    let fields = self.fields(name, schema);
                    self.nested.insert(name.to_owned(), fields);
                }
                name.to_owned()
            }
            _ => {
                self.needs_serde_json = true;
                ANY.to_owned()
            }
        }
    }
}

/// Returns true if `field`, which is one of [`Views::fields`], is a required UUID with this name.
pub(crate) fn is_uuid_named(field: &Scope, name: &str) -> bool {
    field
        .rename("pub sample_id: uuid::Uuid")
        .ends_with(&format!("pub {name}: uuid::Uuid"))
}

fn optional(rust_type: String) -> String {
    if rust_type.starts_with("Option<") {
        rust_type
    } else {
        format!("Option<{rust_type}>")
    }
}

fn declaration(name: &str) -> String {
    let mut identifier = name.to_snake_case();
    if KEYWORDS.contains(&&*identifier) {
        identifier.push('_');
    }
    if identifier == name {
        format!("pub {name}")
    } else {
        format!("#[serde(rename = {name:?})]\npub {identifier}")
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn no_field_is_dropped() {
        let schemas = json!({
            "Address": {"type": "object", "required": ["lines"], "properties": {
                "lines": {"type": "array", "items": {"type": "string"}},
            }},
            "Event": {"type": "object", "required": ["isGift", "type", "weight"], "properties": {
                "address": {"oneOf": [{"type": "null"}, {"$ref": "#/components/schemas/Address"}]},
                "floor": {"type": ["integer", "null"]},
                "isGift": {"type": "boolean"},
                "type": {"oneOf": [{"type": "string"}, {"type": "object"}]},
                "weight": {"type": "number"},
            }},
        });
        let stream = json!({"name": "A", "subjectPrefix": "a", "source": "/a"});
        let contract = Contract::parse(
            json!({"info": {"x-stream": stream}, "components": {"schemas": schemas}}),
        )
        .unwrap();
        let mut views = Views::new(&contract);
        let fields = views.fields("Event", &json!({"$ref": "#/components/schemas/Event"}));
        let fields: Vec<String> = fields
            .iter()
            .map(|field| field.rename("pub sample_id: uuid::Uuid"))
            .collect();
        let expected = [
            "pub address: Option<Address>",
            "pub floor: Option<i64>",
            "#[serde(rename = \"isGift\")]\npub is_gift: bool",
            "#[serde(rename = \"type\")]\npub type_: serde_json::Value",
            "pub weight: f64",
        ];
        assert_eq!(fields, expected);
        let nested = views.into_nested()[0]
            .render("SamplePart\n pub sample_id: uuid::Uuid // dev: for each field");
        assert_eq!(nested, "Address\n pub lines: Vec<String>\n");
    }
}
