//! The page about tenants prints exactly the code that `.ci/tenants` applies and tests.

use std::collections::BTreeSet;

use crate::page::blocks;
use crate::tree;

#[test]
fn the_checklist_prints_the_tested_code_and_no_other() {
    let files = tree::files();
    let tested: BTreeSet<&str> = files
        .iter()
        .filter(|file| file.path.starts_with("docs/tenants/"))
        .map(|file| file.text.as_str())
        .collect();

    let page = files.iter().find(|file| file.path == "docs/tenants.md");
    let mut sections = page.unwrap().text.split("\n## ");
    let checklist = sections.find(|section| section.starts_with("The checklist"));
    let printed: BTreeSet<&str> = blocks(checklist.unwrap())
        .filter_map(|block| block.split_once('\n'))
        .filter(|(language, _)| *language != "sh")
        .map(|(_, code)| code)
        .collect();

    assert!(!tested.is_empty());
    if let Some(code) = printed.difference(&tested).next() {
        panic!("no file in docs/tenants has exactly this block of the page:\n{code}");
    }
    if let Some(code) = tested.difference(&printed).next() {
        panic!("the page does not print this file of docs/tenants:\n{code}");
    }
}
