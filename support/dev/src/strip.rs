//! `cargo dev strip`: removes order-service, payment-service and their dependents.

use std::io::{self, ErrorKind};
use std::process::Stdio;

use anyhow::{Context, ensure};
use serde_json::Value;
use test_support::terminal::{GREEN, PLAIN, print_line};
use test_support::{cargo, services, workspace};

use crate::new::files_below;
use crate::template::Scope;

/// Paths that only the pair needs.
const REMOVED: &[&str] = &[
    "order-service",
    "payment-service",
    "migrations/order-service",
    "migrations/payment-service",
    "docs/contracts/order-service.asyncapi.json",
    "docs/contracts/payment-service.asyncapi.json",
    ".ci/template",
    "e2e-tests",
    "support/benchmark",
    "support/demo",
    "support/mistakes",
    "support/dev/src/delegate.rs",
    "support/dev/src/strip.rs",
    "support/dev/without-the-pair.md",
    "support/test-support/src/neighbours.rs",
    "deploy/prometheus/targets/order-service.yml",
    "deploy/prometheus/targets/payment-service.yml",
    "docs/gateway.md",
    "docs/tour.md",
    "docs/walkthrough.md",
    "docs/api.md",
    "docs/ui.png",
    "docs/scaling.md",
    "deploy/prometheus/rules_test.yml",
    "deploy/production/ingress.yaml",
];

/// The events of the pair. Each is removed unless another service consumes it.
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

/// Files with regions named `example`.
const CHANGED: &[&str] = &[
    ".ci/docker",
    ".ci/run",
    "docs/README.md",
    "docs/add-a-service.md",
    "docs/architecture.md",
    "docs/CONTRIBUTING.md",
    "Cargo.toml",
    "support/test-support/src/foreground.rs",
    "support/test-support/src/lib.rs",
    "support/test-support/src/service.rs",
    "deploy/prometheus/prometheus.yml",
    "deploy/prometheus/rules.yml",
    "deploy/production/kustomization.yaml",
    "deploy/production/rules.yaml",
    "docs/operations.md",
    "docs/handlers.md",
    "docker-compose.yml",
    "docs/cdc.md",
    "docs/metrics.md",
    "docs/runbook.md",
    "docs/deploy.md",
    "docs/settings.md",
    "support/dev/tests/deploy/settings.rs",
    "support/dev/Cargo.toml",
    "support/dev/src/main.rs",
];

const README: &str = include_str!("../without-the-pair.md");

const CHANGELOG: &str = "# Changelog\n\n## Unreleased\n";

/// Removes the pair from the working tree.
pub async fn strip() -> anyhow::Result<()> {
    for path in REMOVED.iter().map(|path| workspace().join(path)) {
        let removed = if path.is_dir() {
            std::fs::remove_dir_all(&path)
        } else {
            std::fs::remove_file(&path)
        };
        ignore_not_found(removed).with_context(|| path.display().to_string())?;
    }
    for path in unconsumed_events()? {
        ignore_not_found(std::fs::remove_file(workspace().join(path)))?;
    }
    for path in CHANGED {
        let path = workspace().join(path);
        let text = ignore_not_found(std::fs::read_to_string(&path))
            .with_context(|| path.display().to_string())?;
        if let Some(text) = text {
            std::fs::write(path, without_the_pair(&text))?;
        }
    }
    let readme = workspace().join("README.md");
    if std::fs::read_to_string(&readme).is_ok_and(|text| text.contains("order-service/src")) {
        std::fs::write(
            readme,
            README
                .replace("](../../", "](")
                .replace("](../", "](support/"),
        )?;
        std::fs::write(workspace().join("CHANGELOG.md"), CHANGELOG)?;
    }
    remove_gateway_panels()?;
    // This removes the packages from Cargo.lock.
    let mut metadata = cargo();
    metadata
        .args(["metadata", "--format-version", "1"])
        .current_dir(workspace())
        .stdout(Stdio::null());
    ensure!(
        metadata.status().await?.success(),
        "the remaining workspace is invalid"
    );
    print_line!(
        "{GREEN}✓{PLAIN} the example services are removed; create yours with `cargo dev new`"
    );
    print_line!(
        "  If it ran in Docker, remove its data: docker compose down --volumes --remove-orphans"
    );
    Ok(())
}

/// JSON has no comments that could mark them.
fn remove_gateway_panels() -> anyhow::Result<()> {
    let path = workspace().join("deploy/grafana/dashboard.json");
    let Some(text) = ignore_not_found(std::fs::read_to_string(&path))? else {
        return Ok(());
    };
    let mut dashboard: Value = serde_json::from_str(&text.replace("Gateway and HTTP", "HTTP"))?;
    let panels = dashboard["panels"]
        .as_array_mut()
        .context("the dashboard has no panels")?;
    panels.retain(|panel| !panel["targets"].to_string().contains("gateway_"));
    Ok(std::fs::write(path, format!("{dashboard:#}\n"))?)
}

/// The user may have removed a file before.
fn ignore_not_found<T>(result: io::Result<T>) -> io::Result<Option<T>> {
    match result {
        Err(error) if error.kind() == ErrorKind::NotFound => Ok(None),
        result => result.map(Some),
    }
}

/// The events of the pair that no other service consumes. The tests of a consumer read the file.
fn unconsumed_events() -> anyhow::Result<Vec<&'static str>> {
    let mut code = String::new();
    for service in &services()? {
        for path in files_below(service)?
            .iter()
            .filter(|path| path.ends_with(".rs"))
        {
            code += &std::fs::read_to_string(workspace().join(path))?;
        }
    }
    Ok(EVENTS
        .into_iter()
        .filter(|path| !code.contains(path))
        .collect())
}

fn without_the_pair(text: &str) -> String {
    // A region without a scope is removed.
    Scope::default().render(text)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marked_regions_are_removed_from_markdown() {
        let page = "# Title\n<!-- dev: example -->\nOrders.\n<!-- dev: end -->\nServices.\n";
        assert_eq!(without_the_pair(page), "# Title\nServices.\n");
        let table = "| one | two |\n| orders | paid <!-- dev: example --> |\n";
        assert_eq!(without_the_pair(table), "| one | two |\n");
    }
}
