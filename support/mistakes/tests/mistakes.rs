//! The usual mistakes with events, beside the pair of this project.

use mistakes::{Mistake, compare};
use test_support::workspace;

#[tokio::test]
#[ignore = "long drill"]
async fn each_mistake_leaks_and_the_pair_does_not() {
    let comparisons = compare(Mistake::all()).await.unwrap();
    let tight: Vec<_> = comparisons.iter().filter(|comparison| comparison.leaking.leaks().is_empty()).collect();
    let leaks: Vec<_> = comparisons.iter().filter(|comparison| !comparison.pair.leaks().is_empty()).collect();
    assert!(tight.is_empty() && leaks.is_empty(), "mistakes that do not leak: {tight:#?}\nthe pair leaks: {leaks:#?}");
}

#[test]
fn the_tour_has_each_mistake() {
    let tour = std::fs::read_to_string(workspace().join("docs/tour.md")).unwrap();
    for mistake in Mistake::all() {
        let heading = format!("### {}\n\n**{}** ([code](../{}))", mistake.name(), mistake.title(), mistake.file());
        assert!(tour.contains(&heading), "{heading}");
    }
}
