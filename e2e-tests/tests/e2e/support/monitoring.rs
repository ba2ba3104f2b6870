//! The rules of the alerts and the queries of the dashboard, read from their files.

use std::collections::BTreeSet;

use e2e_tests::workspace;
use serde_json::Value;
use service_kit::telemetry::metrics::{self, Metric};

pub const RULES: &str = "deploy/prometheus/rules.yml";

// What payment-service exports besides the metrics of every service. The tests compare this table
// with its `/metrics`, with the dashboards and with docs/gateway.md.
outbox_core::metrics_table! {
    GATEWAY_CALLS: Counter "gateway_calls_total" ["call", "outcome"] "Requests to the payment gateway: charge, look_up or refund; outcome is done, declined, rejected or transient.";
    UNREFUNDED_CHARGES: Gauge "gateway_unrefunded_charges" [] "Charges without a paid order that need an operator: their refund has failed or is overdue, their outcome is unknown, or their event is a dead letter.";
    WRONG_KEY: Gauge "gateway_wrong_key" [] "1 while the key in the file of a running instance is refused or cannot be read.";
}

/// Every metric of the pair.
pub fn all_metrics() -> impl Iterator<Item = &'static Metric> {
    metrics::all().chain(ALL)
}

pub fn read(path: &str) -> String {
    std::fs::read_to_string(workspace().join(path))
        .unwrap_or_else(|error| panic!("{path}: {error}"))
}

/// The names of all alerts.
pub fn alerts() -> BTreeSet<String> {
    let rules = read(RULES);
    rules
        .lines()
        .filter_map(|line| line.trim().strip_prefix("- alert: ").map(str::to_owned))
        .collect()
}

/// Every expression of the dashboard's panels.
pub fn dashboard_queries() -> Vec<String> {
    let dashboard: Value =
        serde_json::from_str(&read("deploy/grafana/dashboard.json")).expect("it is JSON");
    let panels = dashboard["panels"].as_array().expect("it has panels");
    let targets = panels
        .iter()
        .flat_map(|panel| panel["targets"].as_array().into_iter().flatten());
    targets
        .map(|target| {
            target["expr"]
                .as_str()
                .expect("a target has an expression")
                .to_owned()
        })
        .collect()
}

/// Substitutes Grafana's variables.
pub fn without_variables(query: &str) -> String {
    query
        .replace("$service", ".*")
        .replace("$__rate_interval", "1m")
}

#[test]
fn the_documentation_lists_the_metrics_of_the_gateway() {
    let table = metrics::markdown_table(ALL);
    assert!(
        read("docs/gateway.md").contains(&table),
        "docs/gateway.md must contain\n{table}"
    );
}
