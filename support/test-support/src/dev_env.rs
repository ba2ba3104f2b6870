//! Reads a service's `dev.env`, the file with its settings for development.

use anyhow::Context;

use crate::programs::{service_folder, workspace};

/// Returns the names and values in the service's `dev.env`. A service without that file has no
/// settings for development. Fails if the file cannot be read or parsed.
pub(crate) fn development_settings(service: &str) -> anyhow::Result<Vec<(String, String)>> {
    let path = workspace().join(service_folder(service)).join("dev.env");
    if !path.exists() {
        return Ok(Vec::new());
    }
    dotenvy::from_path_iter(&path)
        .and_then(Iterator::collect)
        .with_context(|| path.display().to_string())
}
