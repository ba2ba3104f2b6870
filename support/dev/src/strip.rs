//! `cargo dev strip`: removes order-service, payment-service and all that knows them.

use std::io::{self, ErrorKind};
use std::process::Stdio;

use anyhow::{Context, ensure};
use test_support::{TEMPLATE, cargo, services, workspace};

use crate::new::files_below;
use crate::template::Scope;
use test_support::screen::{GREEN, PLAIN, print_line};

/// What only the pair needs.
const REMOVED: [&str; 13] = [
    "order-service",
    "payment-service",
    "migrations/order-service",
    "migrations/payment-service",
    "docs/contracts/order-service.asyncapi.json",
    "docs/contracts/payment-service.asyncapi.json",
    "e2e-tests",
    "docs/gateway.md",
    "docs/mistakes.md",
    "docs/page.png",
    "docs/scaling",
    "docs/scaling.md",
    "deploy/prometheus/rules_test.yml",
];

/// The events of the pair. One goes with it unless another service consumes it.
const EVENTS: [&str; 8] = [
    "docs/contracts/OrderCancelled.v1.json",
    "docs/contracts/OrderCreated.v1.json",
    "docs/contracts/OrderDeclined.v1.json",
    "docs/contracts/OrderPaid.v1.json",
    "docs/contracts/OrderRefunded.v1.json",
    "docs/contracts/PaymentCaptured.v1.json",
    "docs/contracts/PaymentDeclined.v1.json",
    "docs/contracts/PaymentRefunded.v1.json",
];

/// What has parts that only the pair needs, in regions named `the pair`.
const CHANGED: [&str; 12] = [
    ".cargo/config.toml",
    ".ci/run",
    "docs/architecture.md",
    "CONTRIBUTING.md",
    "Cargo.toml",
    "deploy/prometheus/prometheus.yml",
    "deploy/prometheus/rules.yml",
    "docker-compose.yml",
    "docs/cdc.md",
    "docs/metrics.md",
    "docs/runbook.md",
    "outboxctl/src/bin/outboxctl/audit.rs",
];

/// In place of the README of the pair.
const README: &str = include_str!("../without-the-pair.md");

const CHANGELOG: &str = "# Changelog\n\n## Unreleased\n";

/// Removes it. What git has committed, git can bring back.
pub async fn strip() -> anyhow::Result<()> {
    ensure!(workspace().join("order-service").exists(), "order-service is gone already");
    for path in REMOVED.map(|path| workspace().join(path)) {
        let removed = if path.is_dir() { std::fs::remove_dir_all(&path) } else { std::fs::remove_file(&path) };
        if_there(removed).with_context(|| path.display().to_string())?;
    }
    for path in unread_events()? {
        if_there(std::fs::remove_file(workspace().join(path)))?;
    }
    for path in CHANGED {
        let path = workspace().join(path);
        let text = if_there(std::fs::read_to_string(&path)).with_context(|| path.display().to_string())?;
        if let Some(text) = text {
            std::fs::write(path, without_the_pair(&text))?;
        }
    }
    let readme = workspace().join("README.md");
    if std::fs::read_to_string(&readme).is_ok_and(|text| text.contains("order-service/src")) {
        std::fs::write(readme, README.replace("](../", "]("))?;
        std::fs::write(workspace().join("CHANGELOG.md"), CHANGELOG)?;
    }
    // A list without its regions fits into one line.
    let mut format = cargo();
    format.args(["fmt", "--package", "outboxctl"]).current_dir(workspace());
    ensure!(format.status().await?.success(), "cargo fmt failed");
    // This removes the packages from Cargo.lock.
    let mut metadata = cargo();
    metadata.args(["metadata", "--format-version", "1"]).current_dir(workspace()).stdout(Stdio::null());
    ensure!(metadata.status().await?.success(), "what is left is no workspace");
    print_line!("{GREEN}✓{PLAIN} the pair is gone; `cargo dev new --help` says how to make a service");
    print_line!("  If it ran in Docker, remove its data: docker compose down --volumes --remove-orphans");
    Ok(())
}

/// The user may have removed a file before.
fn if_there<T>(done: io::Result<T>) -> io::Result<Option<T>> {
    match done {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        done => done.map(Some),
    }
}

/// The events of the pair that no other service consumes. The tests of a consumer read the file.
fn unread_events() -> anyhow::Result<Vec<&'static str>> {
    let mut code = String::new();
    for service in services()?.iter().map(String::as_str).chain([TEMPLATE]) {
        for path in files_below(service)?.iter().filter(|path| path.ends_with(".rs")) {
            code += &std::fs::read_to_string(workspace().join(path))?;
        }
    }
    Ok(EVENTS.into_iter().filter(|path| !code.contains(path)).collect())
}

fn without_the_pair(text: &str) -> String {
    // The regions have no scope, so that they go.
    let words = [("--package e2e-tests --bin demo", "--package dev"), (" in_copy ", " ")];
    Scope::of(words.map(|(old, new)| (old, new.to_owned()))).fill(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_page_loses_what_is_about_the_pair() {
        let page = "# Title\n<!-- dev: the pair -->\nOrders.\n<!-- dev: end -->\nServices.\n";
        assert_eq!(without_the_pair(page), "# Title\nServices.\n");
        let table = "| one | two |\n| orders | paid <!-- dev: the pair --> |\n";
        assert_eq!(without_the_pair(table), "| one | two |\n");
    }
}
