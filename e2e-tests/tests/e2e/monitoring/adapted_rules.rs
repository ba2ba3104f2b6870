//! The comments in the alert rules tell some teams to change a rule. These tests follow that advice.

use serde_json::{Value, json};
use test_support::{private_folder, promtool};

use crate::support::monitoring::{RULES, read};

/// Returns the code that a comment of the rules quotes, and that begins with `start`.
fn advice(start: &str) -> String {
    let rules = read(RULES);
    let mut quotes = rules.split('`').skip(1).step_by(2);
    let quote = quotes.find(|quote| quote.starts_with(start));
    quote.expect("a comment has this advice").to_owned()
}

/// Asserts for which namespaces `alert` fires, after each of the `series` has risen for 20 minutes.
async fn assert_fires_for(rules: &str, alert: &str, series: &[&str], namespaces: &[&str]) {
    let rising = |series| json!({"series": series, "values": "1+5x20"});
    let firing = |namespace| json!({"labels": format!("{{namespace='{namespace}'}}"), "value": 1});
    let test = json!({
        "rule_files": ["rules.yml"],
        "tests": [{
            "interval": "1m",
            "input_series": series.iter().map(rising).collect::<Value>(),
            "promql_expr_test": [{
                "expr": format!("count by (namespace) (ALERTS{{alertname='{alert}', alertstate='firing'}})"),
                "eval_time": "20m",
                "exp_samples": namespaces.iter().map(firing).collect::<Value>(),
            }],
        }],
    });
    let folder = private_folder("rules").unwrap();
    let file = folder.path().join("test.yml");
    std::fs::write(folder.path().join("rules.yml"), rules).unwrap();
    std::fs::write(&file, test.to_string()).unwrap();
    promtool(&["test", "rules", &file.to_string_lossy()])
        .await
        .unwrap();
}

#[tokio::test]
#[ignore = "needs Prometheus"]
async fn an_absent_staging_does_not_hide_an_absent_production() {
    let staging = advice("or on");
    let production = staging.replace("staging", "production");
    let rules = read(RULES)
        .replace(r#"or on (job) absent(up{job="order-service"})"#, &staging)
        .replace(
            r#"or on (job) absent(up{job="payment-service"})"#,
            &production,
        );

    assert_fires_for(&rules, "ServiceAbsent", &[], &["production", "staging"]).await;
    let running = "up{namespace='staging', job='shop-service'}";
    assert_fires_for(&rules, "ServiceAbsent", &[running], &["production"]).await;
}
