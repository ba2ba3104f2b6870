//! The library's `lib.rs` promises that you can read the main path without the modules around it.

use crate::tree;

#[test]
fn the_main_path_imports_nothing_from_above() {
    // Each module may import only those before it.
    let layers =
        "outbox handler relay consumer recovery rebuild timeouts retention gauges runtime admin";
    let layers = Vec::from_iter(layers.split_whitespace());
    let main_path = 0..=layers.iter().position(|it| *it == "consumer").unwrap();
    for file in tree::files() {
        let is_in = |layer: &usize| {
            file.path
                .starts_with(&format!("outbox-core/src/{}", layers[*layer]))
        };
        let Some(layer) = main_path.clone().find(is_in) else {
            continue;
        };
        for line in file.text.lines().filter(|line| !line.contains("//")) {
            let is_imported = |above| line.contains(&format!("crate::{above}"));
            assert!(
                !layers[layer + 1..].iter().any(is_imported),
                "{}: {line}",
                file.path
            );
        }
    }
}
