//! The files of this repository, as git lists them.

use std::path::Path;
use std::process::Command;

pub struct File {
    /// Its path from the repository's root, with `/`.
    pub path: String,
    /// Its text; empty for a binary file.
    pub text: String,
}

impl File {
    /// Whether the name ends with one of the extensions.
    pub fn is(&self, extensions: &[&str]) -> bool {
        self.path
            .rsplit_once('.')
            .is_some_and(|(_, extension)| extensions.contains(&extension))
    }
}

/// cargo runs tests in the folder of their package.
fn root() -> &'static Path {
    Path::new("../..")
}

/// Every file that git tracks or would add, so that a new file is checked before its commit.
pub fn files() -> Vec<File> {
    let mut list = Command::new("git");
    list.args(["ls-files", "--cached", "--others", "--exclude-standard"])
        .current_dir(root());
    let output = list.output().expect("git lists the files");
    assert!(
        output.status.success(),
        "this test needs a git checkout: {}",
        String::from_utf8_lossy(&output.stderr)
    );
    let paths = String::from_utf8(output.stdout).expect("paths are UTF-8");
    // A deleted file stays in the index until the next commit.
    let existing = paths.lines().filter(|path| root().join(path).exists());
    existing
        .map(|path| File {
            path: path.to_owned(),
            text: text(path),
        })
        .collect()
}

fn text(path: &str) -> String {
    std::fs::read_to_string(root().join(path)).unwrap_or_default()
}
