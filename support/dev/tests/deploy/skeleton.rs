//! Dependabot updates this repository's images and actions, but does not see the skeleton from which
//! `cargo dev init` makes a team's repository.

use std::collections::BTreeSet;

use test_support::workspace;

/// Returns the rest of each line that begins with `keyword`, without its comment.
fn values(path: &str, keyword: &str) -> anyhow::Result<BTreeSet<String>> {
    let text = std::fs::read_to_string(workspace().join(path))?;
    let values = text
        .lines()
        .filter_map(|line| line.trim_start_matches([' ', '-']).strip_prefix(keyword))
        .filter_map(|rest| rest.split(" #").next());
    Ok(values.map(str::to_owned).collect())
}

#[test]
fn the_skeleton_has_the_images_and_actions_of_this_repository() -> anyhow::Result<()> {
    for (path, keyword) in [
        ("Dockerfile", "FROM "),
        ("docker-compose.yml", "image: "),
        (".github/workflows/ci.yml", "uses: "),
    ] {
        let ours = values(path, keyword)?;
        assert!(!ours.is_empty(), "{path} has no line with {keyword}");
        let copy = format!("support/dev/skeleton/{path}");
        assert_eq!(
            values(&copy, keyword)?,
            ours,
            "give {copy} the versions of {path}"
        );
    }
    Ok(())
}
