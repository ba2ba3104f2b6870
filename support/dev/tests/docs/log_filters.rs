//! A log filter without a default level hides the library's errors about dead letters and lost data.

use crate::page::{block_lines, spans};
use crate::tree;

#[test]
fn each_log_filter_of_a_page_has_a_default_level() {
    let mut filters = Vec::new();
    for page in tree::files() {
        // The changelog quotes a wrong filter, so that its users can find theirs.
        if !page.is(&["md"]) || page.path == "CHANGELOG.md" {
            continue;
        }
        let code = [spans(&page).join(" "), block_lines(&page).join(" ")].join(" ");
        let words = code.split_whitespace();
        filters.extend(words.filter_map(|word| word.strip_prefix("RUST_LOG=").map(str::to_owned)));
    }
    assert!(!filters.is_empty());
    for filter in filters {
        let is_level = |directive| ["warn", "info", "debug", "trace"].contains(&directive);
        assert!(filter.split(',').any(is_level), "RUST_LOG={filter}");
    }
}
