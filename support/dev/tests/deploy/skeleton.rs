//! The skeleton from which `cargo dev init` makes a team's repository.

use std::collections::BTreeSet;
use std::process::Command;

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

/// Dependabot updates this repository's images and actions, but does not see the skeleton.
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

#[test]
fn git_adds_no_file_with_passwords_here_or_in_a_new_repository() -> anyhow::Result<()> {
    for rules in [".gitignore", "support/dev/skeleton/.gitignore"] {
        let repository = tempfile::tempdir()?;
        let root = repository.path();
        std::fs::copy(workspace().join(rules), root.join(".gitignore"))?;
        std::fs::create_dir(root.join("shipping-service"))?;
        for file in [".env", "shipping.env", "shipping-service/dev.env"] {
            std::fs::write(root.join(file), "")?;
        }
        let git = |line: &str| {
            Command::new("git")
                .args(line.split(' '))
                .current_dir(root)
                .output()
        };
        git("init")?;

        // Unlike `git add`, this ignores the rules that you may have for all your repositories.
        let added = git("ls-files --others --exclude-from=.gitignore")?;

        assert_eq!(
            String::from_utf8(added.stdout)?,
            ".gitignore\nshipping-service/dev.env\n",
            "{rules}"
        );
    }
    Ok(())
}
