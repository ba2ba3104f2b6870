//! Finds the fields of a view that the contract lacks.
//!
//! Reading the examples cannot show them, because serde fills a misspelt field with `None` or its
//! default, and ignores the real one.

use std::collections::BTreeMap;

use outbox_core::internal::View;
use serde_json::{Value, json};
use uuid::Uuid;

use super::schema::{EACH, forms, parts};
use crate::catalog::{Contract, Message};

/// The path of each such field, such as `OrderCreated/total/amuont`, with the names that the
/// contract has in its place.
pub(crate) fn unknown(
    contract: &Contract,
    message: &Message<'_>,
    view: &View,
) -> BTreeMap<String, Vec<String>> {
    let mut search = Search {
        contract,
        view,
        in_progress: Vec::new(),
        unknown: BTreeMap::new(),
    };
    search.visit(message.event_type, &[], forms(contract, message.schema));
    search.unknown
}

struct Search<'a> {
    contract: &'a Contract,
    view: &'a View,
    /// Without this, a struct that contains itself would be searched for ever.
    in_progress: Vec<(Vec<Value>, Vec<Vec<&'static str>>)>,
    unknown: BTreeMap<String, Vec<String>>,
}

impl Search<'_> {
    /// Compares the view with the contract at `path`, to which `steps` lead in the view.
    fn visit(&mut self, path: &str, steps: &[Value], allowed: Vec<Value>) {
        let place = (allowed, self.view.fields_at(steps));
        if self.in_progress.contains(&place) {
            return;
        }
        self.in_progress.push(place.clone());
        let (allowed, fields) = place;

        // One struct may read the fields of all the variants of an enum.
        let mut published = BTreeMap::<_, Vec<_>>::new();
        for (name, part) in allowed.iter().flat_map(parts) {
            let part = forms(self.contract, part);
            published.entry(name).or_default().extend(part);
        }
        if !allowed.iter().any(allows_any_name) {
            for names in &fields {
                if !names.iter().any(|name| published.contains_key(*name)) {
                    let known = published.keys().cloned().collect();
                    self.unknown.insert(format!("{path}/{}", names[0]), known);
                }
            }
        }

        for (name, part) in &published {
            let next_steps = match name.as_str() {
                EACH => self.keys(&allowed),
                _ => vec![json!(name)],
            };
            for step in next_steps {
                let steps = [steps, &[step]].concat();
                self.visit(&format!("{path}/{name}"), &steps, part.clone());
            }
        }
        self.in_progress.pop();
    }

    /// A map lets the search reach its values only with a key of the right type. These keys cover
    /// integers, strings, UUIDs and enums.
    fn keys(&self, allowed: &[Value]) -> Vec<Value> {
        let variants = allowed
            .iter()
            .flat_map(|form| forms(self.contract, &form["propertyNames"]))
            .find_map(|key| key.get("const").cloned());
        let mut keys = vec![json!(1), json!(Uuid::nil())];
        keys.extend(variants);
        keys
    }
}

/// True for a map, and for JSON that the contract does not describe.
fn allows_any_name(form: &Value) -> bool {
    match form["type"].as_str() {
        Some("object") => form["properties"].is_null() || form["additionalProperties"].is_object(),
        Some(_) => false,
        None => true,
    }
}
