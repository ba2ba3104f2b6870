//! The files of a repository that `cargo dev init` creates.
//!
//! Most of them are in the folder `skeleton` of this crate. A file there whose name ends with `.in`
//! loses that ending, which keeps cargo from taking `Cargo.toml.in` for a package of ours. The other
//! files are those that this repository uses itself, and that fit any service.

use std::path::Path;

use anyhow::{Context, ensure};
use walkdir::WalkDir;

use crate::origin::Origin;

const SKELETON: &str = "support/dev/skeleton";

/// The files and folders that keep their path.
const SHARED: [&str; 8] = [
    ".gitattributes",
    "Cargo.lock",
    "rust-toolchain.toml",
    "deploy/kubernetes",
    "deploy/nats",
    "deploy/postgres",
    "deploy/production/budget.yaml",
    "deploy/production/monitoring.yaml",
];

const ALERTS: &str = "deploy/production/rules.yaml";

/// The source of the files.
pub struct Skeleton<'a> {
    /// A checkout of the library at `commit`.
    pub library: &'a Path,
    pub origin: &'a Origin,
    pub commit: &'a str,
}

impl Skeleton<'_> {
    /// Writes every file into the folder `repository`.
    pub fn write(&self, repository: &Path) -> anyhow::Result<()> {
        let skeleton = self.library.join(SKELETON);
        ensure!(
            skeleton.exists(),
            "the commit {} is older than `cargo dev init`: choose a later one",
            self.commit
        );
        let name = repository.file_name().unwrap_or_default().to_string_lossy();
        let web = self.origin.web_prefix(self.commit);
        let dependencies = self.dependencies()?;
        let fill_in = |text: &str| {
            text.replace("@NAME@", &name)
                .replace("@URL@", self.origin.url())
                .replace("@REV@", self.commit)
                .replace("@DEPENDENCIES@", &dependencies)
                // Comments and alerts name our pages, which the team's repository does not have.
                .replace(" docs/", &format!(" {web}docs/"))
                .replace("@WEB@", &web)
                .replace("@LATEST@", &self.origin.web_prefix("HEAD"))
        };

        copy(&skeleton, repository, &fill_in)?;
        for path in SHARED {
            copy(&self.library.join(path), &repository.join(path), &fill_in)?;
        }
        std::fs::write(repository.join(ALERTS), fill_in(&self.alerts()?))?;
        std::fs::create_dir_all(repository.join("docs/contracts"))?;
        Ok(())
    }

    /// The lines of our `[workspace.dependencies]` for the crates of others that a service needs.
    fn dependencies(&self) -> anyhow::Result<String> {
        let template = self.read("support/template-service/Cargo.toml")?;
        let (_, template) = template
            .split_once("[dependencies]")
            .context("the template has no dependencies")?;
        let mut needed: Vec<&str> = template.lines().map(key).collect();
        // The template does without it, but most teams want it.
        needed.push("anyhow");

        let manifest = self.read("Cargo.toml")?;
        let mut lines: Vec<&str> = manifest
            .lines()
            .skip_while(|line| *line != "[workspace.dependencies]")
            .skip(1)
            .take_while(|line| !line.starts_with('['))
            .filter(|line| line.starts_with(char::is_alphabetic) && !line.contains("path = "))
            .filter(|line| needed.contains(&key(line)))
            .collect();
        lines.sort_unstable();
        Ok(lines.join("\n"))
    }

    /// Our alerts, without those of the example: the last group, and the lines that name a service.
    fn alerts(&self) -> anyhow::Result<String> {
        let alerts = self.read(ALERTS)?;
        let lines: Vec<&str> = alerts
            .lines()
            .skip_while(|line| line.starts_with('#'))
            .take_while(|line| line.trim() != "- name: payments")
            .filter(|line| !line.trim().starts_with("or on (job) absent("))
            .collect();
        Ok(format!(
            "# The alerts of your services, for the Prometheus Operator.\n{}",
            lines.join("\n")
        ))
    }

    fn read(&self, path: &str) -> anyhow::Result<String> {
        std::fs::read_to_string(self.library.join(path)).with_context(|| path.to_owned())
    }
}

/// The crate's name in a line such as `serde.workspace = true` or `serde = "1"`.
fn key(line: &str) -> &str {
    line.split(['.', ' ']).next().unwrap_or_default()
}

/// Copies a file, or every file of a folder, and passes the text of each through `fill_in`.
fn copy(from: &Path, to: &Path, fill_in: &impl Fn(&str) -> String) -> anyhow::Result<()> {
    for entry in WalkDir::new(from) {
        let entry = entry?;
        if !entry.file_type().is_file() {
            continue;
        }
        let mut target = to.to_owned();
        target.extend(entry.path().strip_prefix(from)?);
        if target.extension().is_some_and(|ending| ending == "in") {
            target.set_extension("");
        }
        std::fs::create_dir_all(target.parent().context("the path has no parent")?)?;
        std::fs::write(&target, fill_in(&std::fs::read_to_string(entry.path())?))?;
        // Scripts such as release.sh must stay executable.
        std::fs::set_permissions(&target, std::fs::metadata(entry.path())?.permissions())?;
    }
    Ok(())
}
