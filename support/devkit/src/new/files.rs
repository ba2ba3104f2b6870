//! Renders the files of the template.

use anyhow::Context;
use serde_json::Value;
use sha2::{Digest, Sha256};
use test_support::{TEMPLATE, service_folder};
use walkdir::WalkDir;

use crate::library;
use crate::template::Scope;

/// The path and the text of every new file.
pub fn files(scope: &Scope) -> anyhow::Result<Vec<(String, String)>> {
    let mut files = Vec::new();
    for folder in [
        &*service_folder(TEMPLATE),
        "migrations/template-service",
        "docs/contracts",
    ] {
        for path in files_below(folder)? {
            let text = std::fs::read_to_string(library::root().join(&path))
                .with_context(|| path.clone())?;
            let repeated = match path.rsplit('/').next() {
                Some("samples.rs") => Some("for each consumed stream"),
                Some("ParcelPacked.v1.json") => Some("for each published event"),
                _ if folder == "docs/contracts" => continue,
                _ => None,
            };
            let once = vec![Scope::default()];
            for part in repeated.map_or(&once, |region| &scope.regions[region]) {
                let scope = part.within(scope);
                let text = if text.starts_with('{') {
                    scope.rename(&text)
                } else {
                    scope.render(&text)
                };
                if !text.is_empty() {
                    files.push((scope.rename(&path), text));
                }
            }
        }
    }
    let (queries, mut files): (Vec<_>, Vec<_>) = files
        .into_iter()
        .partition(|(path, _)| path.contains("/.sqlx/"));
    for (path, text) in queries {
        let query: Value = serde_json::from_str(&text)?;
        let [sql, hash] = ["query", "hash"].map(|field| query[field].as_str().unwrap_or_default());
        // sqlx finds a query under the hash of its text.
        let new: String = Sha256::digest(sql)
            .iter()
            .map(|byte| format!("{byte:02x}"))
            .collect();
        if files.iter().any(|(_, code)| code.contains(sql)) {
            files.push((path.replace(hash, &new), text.replace(hash, &new)));
        }
    }
    Ok(files)
}

/// The files in a folder of the library, with their paths from the library's root.
fn files_below(folder: &str) -> anyhow::Result<Vec<String>> {
    let mut files = Vec::new();
    for entry in WalkDir::new(library::root().join(folder)).sort_by_file_name() {
        let entry = entry?;
        // The Finder of macOS leaves this binary file in the folders that you open.
        if entry.file_type().is_file() && entry.file_name() != ".DS_Store" {
            files.push(
                entry
                    .path()
                    .strip_prefix(library::root())?
                    .to_string_lossy()
                    .into_owned(),
            );
        }
    }
    Ok(files)
}
