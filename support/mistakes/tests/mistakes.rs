//! Each mistake fails where outbox-core does not.

use mistakes::{Mistake, Report, compare};
use test_support::{new_database, workspace};
use tokio::process::Command;

#[tokio::test]
#[ignore = "long drill"]
async fn each_mistake_causes_an_anomaly_that_outbox_core_prevents() {
    let mut comparisons = compare(Mistake::all()).await;
    let is_harmless =
        |result: &anyhow::Result<Report>| Some(result.as_ref().ok()?.anomalies().is_empty());
    comparisons.retain(|it| {
        [&it.with_mistake, &it.with_outbox_core].map(is_harmless) != [Some(false), Some(true)]
    });
    assert!(comparisons.is_empty(), "{comparisons:#?}");
}

#[tokio::test]
#[ignore = "long drill"]
async fn a_run_that_fails_says_so_and_leaves_the_other_results() {
    // Only `delete-at-once` starts a broker of its own.
    let output = Command::new(env!("CARGO_BIN_EXE_mistakes"))
        .args(["delete-at-once", "dual-write"])
        .env("E2E_SERVERS", "given")
        .env_remove("E2E_BROKER")
        .env("E2E_DATABASE_URL", new_database("mistakes").await.unwrap())
        .env("E2E_NATS_URL", "no://broker")
        .output()
        .await
        .unwrap();
    let table = String::from_utf8_lossy(&output.stdout);
    let table = Vec::from_iter(table.split_whitespace()).join(" ");
    for row in [
        "dual-write not finished not finished",
        "delete-at-once 6 lost no anomaly",
    ] {
        assert!(
            table.contains(row) && !output.status.success(),
            "{output:?}"
        );
    }
}

#[test]
fn the_tour_has_each_mistake() {
    let tour = std::fs::read_to_string(workspace().join("docs/tour.md")).unwrap();
    for mistake in Mistake::all() {
        let heading = format!(
            "### {}\n\n**{}** ([code](../{}))",
            mistake.name(),
            mistake.title(),
            mistake.file()
        );
        assert!(tour.contains(&heading), "{heading}");
    }
}
