//! Alerts, dashboard and runbook agree with each other and with the metrics that there are.

use std::collections::BTreeSet;

use e2e_tests::{program, workspace};
use futures::future::join_all;
use outboxctl::admin::IncidentKind;
use service_kit::telemetry::metrics::{Kind, Metric};
use strum::VariantNames;
use test_support::{Prometheus, promtool};
use tokio::process::Command;

use crate::support::monitoring::{
    RULES, alerts, all_metrics, dashboard_queries, read, without_variables,
};

/// Labels that Prometheus itself adds, or a rule.
const ADDED_LABELS: [&str; 5] = ["namespace", "job", "instance", "service", "le"];

/// The runbook, and the pages with the procedures that its alerts lead to.
const RUNBOOK_PAGES: [&str; 8] = [
    "docs/runbook.md",
    "docs/outboxctl.md",
    "docs/rare/correct-order.md",
    "docs/rare/erase.md",
    "docs/rare/lost-changes.md",
    "docs/rare/missing-event.md",
    "docs/rare/refunds.md",
    "docs/rare/replicas.md",
];

/// The words of an expression, and whether each stands where a label does.
fn words(expression: &str) -> Vec<(&str, bool)> {
    let mut words = Vec::new();
    let is_word = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | ':' | '$');
    let mut in_braces = false;
    let mut in_quotes = false;
    let mut in_labels = false;
    let mut rest = expression;
    while let Some(c) = rest.chars().next() {
        let length = rest.find(|c| !is_word(c)).unwrap_or(rest.len());
        if length == 0 {
            match c {
                '"' => in_quotes = !in_quotes,
                '{' => in_braces = true,
                '}' => in_braces = false,
                ')' => in_labels = false,
                _ => {}
            }
            rest = &rest[c.len_utf8()..];
            continue;
        }
        let (word, after) = rest.split_at(length);
        if !in_quotes {
            words.push((word, in_braces || in_labels));
        }
        // `by (…)`, `on (…)`: what stands in the next brackets are labels.
        in_labels |= matches!(word, "by" | "on" | "without");
        rest = after;
    }
    words
}

/// The metric that a series belongs to: a histogram has three.
fn metric_of(series: &str) -> Option<&'static Metric> {
    all_metrics().find(|metric| match metric.kind {
        Kind::Histogram => ["_bucket", "_sum", "_count"]
            .iter()
            .any(|part| series == format!("{}{part}", metric.name)),
        Kind::Counter | Kind::Gauge => series == metric.name,
    })
}

/// Asserts that an expression's metrics and labels exist, and returns the metrics.
fn check(expression: &str) -> BTreeSet<&'static str> {
    let first_word = |name: &str| name.split('_').next().unwrap_or_default().to_owned();
    let ours: BTreeSet<String> = all_metrics()
        .map(|metric| first_word(metric.name))
        .collect();
    let words = words(expression);
    let mut metrics = BTreeSet::new();
    let mut labels: BTreeSet<&str> = ADDED_LABELS.into();
    // The rules about the audits read kube-state-metrics.
    if expression.contains("kube_cronjob_") || expression.contains("cronjob:") {
        labels.insert("cronjob");
    }
    let series = words.iter().filter(|(word, is_label)| {
        !is_label && word.contains('_') && ours.contains(&first_word(word))
    });
    for (word, _) in series {
        let metric = metric_of(word).unwrap_or_else(|| panic!("there is no {word}: {expression}"));
        metrics.insert(metric.name);
        labels.extend(metric.labels);
    }
    for (word, _) in words.iter().filter(|(_, is_label)| *is_label) {
        assert!(
            labels.contains(word),
            "no metric here has a label {word}: {expression}"
        );
    }
    metrics
}

/// The expressions of the rules: on one line, or on the lines below that stand deeper.
fn rule_expressions() -> Vec<String> {
    let rules = read(RULES);
    let mut lines = rules.lines().peekable();
    let mut expressions = Vec::new();
    while let Some(line) = lines.next() {
        let Some(expression) = line.trim().strip_prefix("expr: ") else {
            continue;
        };
        let mut expression = expression.trim_start_matches('|').to_owned();
        while let Some(more) = lines.next_if(|next| next.starts_with("          ")) {
            expression = format!("{expression} {}", more.trim());
        }
        expressions.push(expression);
    }
    expressions
}

#[test]
fn every_metric_and_label_in_a_rule_exists() {
    let expressions = rule_expressions();
    assert!(expressions.len() > alerts().len(), "{expressions:?}");
    let named: BTreeSet<&str> = expressions
        .iter()
        .flat_map(|expression| check(expression))
        .collect();
    assert!(named.len() > 10, "{named:?}");
}

#[test]
fn the_dashboard_shows_every_metric_and_no_other() {
    let shown: BTreeSet<&str> = dashboard_queries()
        .iter()
        .flat_map(|query| check(query))
        .collect();
    assert_eq!(shown, all_metrics().map(|metric| metric.name).collect());
}

#[test]
fn a_name_that_does_not_exist_would_be_noticed() {
    for wrong in [
        "rate(outbox_publishes_total[5m])",
        "outbox_events_count",
        "rate(outbox_batch_seconds[5m])",
        r#"outbox_events{status="failed"}"#,
        "sum by (type) (outbox_published_total)",
        "up unless on (pod) process_task_up",
    ] {
        assert!(
            std::panic::catch_unwind(|| check(wrong)).is_err(),
            "{wrong}"
        );
    }
}

#[test]
fn every_alert_has_a_severity_a_summary_and_a_runbook_section() {
    let rules = read(RULES);
    let runbook = read("docs/runbook.md");
    for alert in rules.split("- alert: ").skip(1) {
        let name = alert.lines().next().unwrap();
        let heading = match name {
            "DataLossDetected" => "{{ $labels.kind }}".to_owned(),
            _ => name.to_lowercase(),
        };
        let link = format!("runbook_url: docs/runbook.md#{heading}\n");
        assert!(alert.contains(&link), "{name} has no {link}");
        assert!(
            alert.contains("severity: critical") || alert.contains("severity: warning"),
            "{name}"
        );
        assert!(alert.contains("summary: \""), "{name}");
    }
    let mut sections = BTreeSet::new();
    for section in runbook.split("\n## ").skip(1) {
        let name = section.lines().next().unwrap();
        for part in ["**It means**", "**Look**", "**Do**", "**It is over**"] {
            assert!(section.contains(part), "{name} has no {part}");
        }
        assert!(
            section.contains("\noutboxctl ") || section.contains(" outboxctl "),
            "{name} has no command"
        );
        sections.insert(name.to_owned());
    }
    assert_eq!(sections, alerts());
}

/// DataLossDetected and `outboxctl status` make their links from the incident's kind.
#[test]
fn every_kind_of_incident_has_a_heading_in_the_runbook() {
    let runbook = read("docs/runbook.md");
    let (_, rest) = runbook.split_once("\n## DataLossDetected\n").unwrap();
    let headings: BTreeSet<&str> = rest
        .lines()
        .take_while(|line| !line.starts_with("## "))
        .filter_map(|line| line.strip_prefix("### "))
        .collect();
    let kinds: BTreeSet<&str> = IncidentKind::VARIANTS.iter().copied().collect();
    assert_eq!(headings, kinds);
}

#[test]
fn every_panel_that_the_runbook_names_is_on_the_dashboard() {
    let runbook = RUNBOOK_PAGES.map(read).concat();
    let dashboard = read("deploy/grafana/dashboard.json");
    let quoted: Vec<&str> = runbook
        .split('"')
        .skip(1)
        .step_by(2)
        .filter(|text| text.starts_with(char::is_uppercase))
        .collect();
    assert!(quoted.len() > 5, "{quoted:?}");
    for title in quoted {
        let title = title.split_whitespace().collect::<Vec<_>>().join(" ");
        assert!(
            dashboard.contains(&format!("\"title\": \"{title}\"")),
            "no panel {title}"
        );
    }
}

#[tokio::test]
async fn every_outboxctl_line_of_the_runbook_can_be_run() {
    let outboxctl = program("outboxctl").await.expect("the programs build");
    let runbook = RUNBOOK_PAGES.map(read).concat();
    let lines: BTreeSet<&str> = runbook
        .lines()
        .map(str::trim)
        .filter(|line| line.starts_with("outboxctl "))
        .collect();
    assert!(lines.len() > 20, "{lines:?}");
    let commands = lines.into_iter().map(async |line| {
        // An id stands for each variable.
        let words = line
            .split_whitespace()
            .skip(1)
            .map(|word| match word.starts_with("\"$") {
                true => "0199c0de-0000-7000-8000-000000000001",
                false => word,
            });
        // No server listens here: a command with valid arguments fails when it connects.
        let nowhere = "postgres://operator:secret@127.0.0.1:1/nothing";
        let mut command = Command::new(&outboxctl);
        command
            .args(words)
            .env("DATABASE_URL", nowhere)
            .env("PEER_DATABASE_URL", nowhere);
        let output = command
            .env("NATS_URL", "nats://127.0.0.1:1")
            .kill_on_drop(true)
            .output()
            .await
            .unwrap();
        assert_eq!(
            output.status.code(),
            Some(1),
            "{line}: {}",
            String::from_utf8_lossy(&output.stderr)
        );
    });
    join_all(commands).await;
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn rules_and_their_unit_tests_pass_promtool() {
    let path = |file: &str| {
        workspace()
            .join("deploy/prometheus")
            .join(file)
            .display()
            .to_string()
    };
    for arguments in [
        ["check", "config", &path("prometheus.yml")],
        ["check", "rules", &path("rules.yml")],
        ["test", "rules", &path("rules_test.yml")],
    ] {
        promtool(&arguments).await.unwrap();
    }
    let tests = read("deploy/prometheus/rules_test.yml");
    for alert in alerts() {
        assert!(
            tests.contains(&format!("alertname: {alert}\n")),
            "{alert} has no unit test in which it fires"
        );
    }
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn prometheus_understands_every_query_of_the_dashboard() {
    let prometheus = Prometheus::start(&[], "groups: []").await.unwrap();
    for query in dashboard_queries() {
        prometheus.query(&without_variables(&query)).await.unwrap();
    }
}
