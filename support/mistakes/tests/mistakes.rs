//! Each mistake fails where outbox-core does not.

use mistakes::{Mistake, compare};
use test_support::workspace;

#[tokio::test]
#[ignore = "long drill"]
async fn each_mistake_causes_an_anomaly_that_outbox_core_prevents() {
    let comparisons = compare(Mistake::all()).await.unwrap();
    let harmless: Vec<_> = comparisons
        .iter()
        .filter(|comparison| comparison.with_mistake.anomalies().is_empty())
        .collect();
    let anomalies: Vec<_> = comparisons
        .iter()
        .filter(|comparison| !comparison.with_outbox_core.anomalies().is_empty())
        .collect();
    assert!(
        harmless.is_empty() && anomalies.is_empty(),
        "mistakes without an anomaly: {harmless:#?}\nanomalies with outbox-core: {anomalies:#?}"
    );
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
