//! Finds the changes of a contract that need a new version of an event.
//!
//! A golden file cannot show them all, because it lacks the fields that were added later, and the
//! optional ones that its example leaves out. A consumer reads such a field as `None` once the field
//! has another name, and nothing fails. So the new document is compared with the one on disk.

use std::collections::BTreeSet;

use serde_json::Value;

use super::schema::{forms, parts, required};
use crate::catalog::Contract;

/// The type of a form whose schema names none, as for a `serde_json::Value`.
const ANY: &str = "any JSON";

pub(crate) fn assert_compatible(old: &Contract, new: &Contract) {
    let changes = Vec::from_iter(breaking(old, new));
    assert!(
        changes.is_empty(),
        "these changes would break the consumers of {service}, so UPDATE_EXPECT=1 does not accept \
         them:\n  {}\n\
         If a release has published the event, undo the change. To change a field, give the event \
         a new version.\n\
         Only if no release has what you changed: restore docs/contracts/{service}.asyncapi.json \
         from your last release, or delete that file if there is no release yet. Then run this test \
         with UPDATE_EXPECT=1.",
        changes.join("\n  "),
        service = new.stream.service()
    );
}

/// One sentence for each change. An event or a version may come and go.
pub(crate) fn breaking(old: &Contract, new: &Contract) -> BTreeSet<String> {
    let mut changes = BTreeSet::new();
    if old.stream != new.stream {
        changes.insert(format!("the stream was {:?}", old.stream));
    }
    let mut comparison = Comparison {
        old,
        new,
        in_progress: Vec::new(),
    };
    for before in old.messages() {
        let (kind, version) = (before.event_type, before.version);
        let mut messages = new.messages();
        let Some(after) = messages.find(|new| (new.event_type, new.version) == (kind, version))
        else {
            continue;
        };
        if before.aggregate_type != after.aggregate_type {
            changes.insert(format!("AGGREGATE of {kind} was {}", before.aggregate_type));
        }
        changes.extend(comparison.schemas(kind, before.schema, after.schema));
    }
    changes
}

struct Comparison<'a> {
    old: &'a Contract,
    new: &'a Contract,
    /// Without this, a struct that contains itself would be compared for ever.
    in_progress: Vec<[Vec<Value>; 2]>,
}

impl Comparison<'_> {
    fn schemas(&mut self, path: &str, old: &Value, new: &Value) -> Vec<String> {
        let pair = [forms(self.old, old), forms(self.new, new)];
        let [old_forms, new_forms] = &pair;
        let (old_types, new_types) = (types(old_forms), types(new_forms));
        if old_types.contains(ANY) || self.in_progress.contains(&pair) {
            return Vec::new();
        }
        // No consumer misses a null that the producer has stopped writing.
        let has_lost_a_type = old_types.difference(&new_types).any(|lost| *lost != "null");
        if has_lost_a_type || !new_types.is_subset(&old_types) {
            let [was, is] = [old_types, new_types].map(|types| Vec::from_iter(types).join(" or "));
            return vec![format!("{path} was {was}, and is now {is}")];
        }
        self.in_progress.push(pair.clone());
        let mut changes = Vec::new();
        for old in old_forms {
            // The variants of an enum may be reordered, so each is compared with the closest one.
            let closest = new_forms
                .iter()
                .filter(|new| new["type"] == old["type"])
                .map(|new| self.forms(path, old, new))
                .min_by_key(Vec::len);
            changes.extend(closest.unwrap_or_default());
        }
        self.in_progress.pop();
        changes
    }

    fn forms(&mut self, path: &str, old: &Value, new: &Value) -> Vec<String> {
        let mut changes = Vec::new();
        if let (Some(value), Some(other)) = (old.get("const"), new.get("const"))
            && value != other
        {
            changes.push(format!("{path} has lost the value {value}"));
        }
        // The format of a number is only its width in Rust.
        if let Some(format) = old.get("format")
            && old["type"] == "string"
            && new["format"] != *format
        {
            changes.push(format!("{path} has lost the format {format}"));
        }
        let new_parts = parts(new);
        for (name, old_part) in parts(old) {
            let path = format!("{path}/{name}");
            let Some(new_part) = new_parts.get(&name) else {
                changes.push(format!("{path} is removed or renamed"));
                continue;
            };
            match [old, new].map(|form| required(form).any(|field| field == name)) {
                [true, false] => changes.push(format!("{path} has become optional")),
                [false, true] => {
                    changes.push(format!(
                        "{path} has become required, but old events lack it"
                    ));
                }
                _ => changes.extend(self.schemas(&path, old_part, new_part)),
            }
        }
        changes
    }
}

fn types(forms: &[Value]) -> BTreeSet<&str> {
    forms
        .iter()
        .map(|form| form["type"].as_str().unwrap_or(ANY))
        .collect()
}
