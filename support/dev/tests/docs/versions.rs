//! The library's README names the versions of the crates that an application shares with it.

use test_support::workspace;

#[test]
fn the_shared_crates_have_the_versions_that_the_readme_names() {
    let read = |path| std::fs::read_to_string(workspace().join(path)).unwrap();
    let (readme, manifest) = (read("outbox-core/README.md"), read("Cargo.toml"));
    let (_, table) = readme.split_once("| Crate | Version |").unwrap();
    let rows: Vec<&str> = table
        .lines()
        .skip(2)
        .take_while(|line| line.starts_with('|'))
        .collect();
    assert!(!rows.is_empty());
    for row in rows {
        let cells: Vec<&str> = row.split('|').map(str::trim).collect();
        let (name, version) = (cells[1], cells[2]);
        let dependency = format!("{name} = ");
        let line = manifest.lines().find(|line| line.starts_with(&dependency));
        assert!(
            line.is_some_and(|line| line.contains(&format!("\"{version}"))),
            "the README says {name} {version}, but Cargo.toml has {line:?}"
        );
    }
}
