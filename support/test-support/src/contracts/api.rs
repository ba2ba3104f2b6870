//! Compares a running service with the description of its HTTP API.

use std::path::Path;

use serde_json::Value;
use tokio::process::Command;

use crate::{Service, python_packages};

/// Fuzzes the service with schemathesis and checks each response against `/openapi.json`.
/// `known_ids` maps parameter names to existing ids.
pub async fn assert_api(service: &Service, known_ids: Value) {
    let packages = python_packages().await.unwrap();
    let mut schemathesis = Command::new("python3");
    schemathesis
        .current_dir(&packages)
        .env("PYTHONPATH", &packages)
        .env(
            "SCHEMATHESIS_HOOKS",
            Path::new(env!("CARGO_MANIFEST_DIR")).join("src/contracts/api.py"),
        )
        .env("KNOWN_IDS", known_ids.to_string())
        .args(
            "-m schemathesis.cli run --checks all --continue-on-failure --no-color --seed 1"
                .split(' '),
        )
        .args("--max-examples 40 --generation-database none".split(' '))
        .arg(service.url("/openapi.json"));
    let output = schemathesis.output().await.unwrap();
    let report = String::from_utf8_lossy(&output.stdout);
    assert!(
        output.status.success(),
        "{report}\n{}",
        String::from_utf8_lossy(&output.stderr)
    );
    assert!(report.contains(" passed"), "{report}");
}
