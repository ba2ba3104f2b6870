//! Reads a request body into its Rust type, and names the fields that are wrong.

use std::collections::BTreeMap;

use garde::Validate;
use serde::de::DeserializeOwned;

use crate::http::objects_only::ObjectsOnly;
use crate::http::problem::Problem;

/// The path of an error that belongs to no single field. `serde_path_to_error` uses the same path.
const WHOLE_BODY: &str = ".";

const NOT_AN_OBJECT: &str = "must be an object";
const UNKNOWN_FIELD: &str = "is not a known field";

/// Deserialises `json` and checks the rules of `T`. The caller has checked the syntax of `json`, so
/// every error here is a 422.
pub(crate) fn parse<T>(json: &str) -> Result<T, Problem>
where
    T: DeserializeOwned + Validate<Context = ()>,
{
    let body: T = deserialize(json).map_err(Problem::invalid)?;
    body.validate()
        .map_err(|report| Problem::invalid(broken_rules(&report)))?;
    Ok(body)
}

fn deserialize<T: DeserializeOwned>(json: &str) -> Result<T, BTreeMap<String, String>> {
    let mut errors = BTreeMap::new();
    if !json.starts_with('{') {
        errors.insert(WHOLE_BODY.to_owned(), NOT_AN_OBJECT.to_owned());
        return Err(errors);
    }

    // serde skips an unknown field unless the struct has `deny_unknown_fields`, so a misspelt
    // optional field would be lost. Only the first one is named, to keep the response short.
    let mut on_unknown_field = |path: serde_ignored::Path<'_>| {
        if errors.is_empty() {
            errors.insert(path_of(&path), UNKNOWN_FIELD.to_owned());
        }
    };
    let mut parser = serde_json::Deserializer::from_str(json);
    let deserializer =
        serde_ignored::Deserializer::new(ObjectsOnly(&mut parser), &mut on_unknown_field);
    match serde_path_to_error::deserialize(deserializer) {
        Ok(body) if errors.is_empty() => Ok(body),
        Ok(_) => Err(errors),
        Err(error) => {
            let (path, message) = describe(&error);
            errors.insert(path, message);
            Err(errors)
        }
    }
}

/// Returns the path of the wrong field, and a message for the client. serde_json has no error kinds
/// for these cases, so the function reads the error's text.
fn describe(error: &serde_path_to_error::Error<serde_json::Error>) -> (String, String) {
    let path = error.path().to_string();
    let text = error.inner().to_string();
    let message = text
        .rsplit_once(" at line ")
        .map_or(&*text, |(message, _position)| message);

    // serde reports a missing `total.amount` at `total`.
    if let Some(field) = message.strip_prefix("missing field ") {
        let parent = if path == WHOLE_BODY { "" } else { &path };
        return (
            join(parent, field.trim_matches('`')),
            "is missing".to_owned(),
        );
    }
    if message.starts_with("unknown field ") {
        return (path, UNKNOWN_FIELD.to_owned());
    }
    // The name of a Rust struct means nothing to a client.
    if message.contains(", expected struct ") {
        return (path, NOT_AN_OBJECT.to_owned());
    }
    // Nor does that of a Rust number.
    let message = match message.rsplit_once(", expected ") {
        Some((found, "i64" | "i32" | "i16" | "i8" | "u64" | "u32" | "u16" | "u8" | "usize")) => {
            let is_integer = found.starts_with("invalid value: integer");
            let hint = if is_integer {
                "which is out of range"
            } else {
                "expected an integer"
            };
            format!("{found}, {hint}")
        }
        Some((found, "f64" | "f32")) => format!("{found}, expected a number"),
        _ => message.to_owned(),
    };
    (path, message)
}

/// Writes a path as garde and `serde_path_to_error` do, for example `beds[1].width_cm`.
fn path_of(path: &serde_ignored::Path<'_>) -> String {
    use serde_ignored::Path;
    match path {
        Path::Root => String::new(),
        Path::Seq { parent, index } => format!("{}[{index}]", path_of(parent)),
        Path::Map { parent, key } => join(&path_of(parent), key),
        Path::Some { parent }
        | Path::NewtypeStruct { parent }
        | Path::NewtypeVariant { parent } => path_of(parent),
    }
}

fn join(parent: &str, field: &str) -> String {
    if parent.is_empty() {
        field.to_owned()
    } else {
        format!("{parent}.{field}")
    }
}

/// Returns the first broken rule of each field.
fn broken_rules(report: &garde::Report) -> BTreeMap<String, String> {
    let mut errors = BTreeMap::new();
    for (path, error) in report.iter() {
        let path = if path.is_empty() {
            WHOLE_BODY.to_owned()
        } else {
            path.to_string()
        };
        errors.entry(path).or_insert_with(|| error.to_string());
    }
    errors
}
