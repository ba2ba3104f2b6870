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
fn each_mistake_has_a_section_that_quotes_its_code() {
    let page = std::fs::read_to_string(workspace().join("docs/mistakes.md")).unwrap();
    let sections: Vec<&str> = page.split("\n## ").skip(1).collect();
    assert_eq!(sections.len(), Mistake::all().len());
    for (mistake, section) in std::iter::zip(Mistake::all(), sections) {
        let (name, file) = (mistake.name(), mistake.file());
        assert!(section.starts_with(&format!("{name}\n")), "{name} is missing, or not in its place");
        assert!(section.starts_with(&format!("{name}\n\n**{}** ([code](../{file}))", mistake.title())), "{name}");
        let code = std::fs::read_to_string(workspace().join(&file)).unwrap();
        let quoted = section.split("```rust\n").nth(1).and_then(|rest| rest.split("```").next()).unwrap();
        let mut lines = code.lines().map(str::trim);
        for quoted in quoted.lines().map(str::trim) {
            assert!(lines.any(|line| line == quoted), "{file} does not have, in this order: {quoted}");
        }
    }
}
