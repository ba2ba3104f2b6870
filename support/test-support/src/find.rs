//! Finds a program that is installed on this machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};

use crate::host::server_can_enter;

/// Requirements for a locally installed program.
pub(crate) struct Installed {
    pub(crate) name: &'static str,
    /// Major and minor version.
    pub(crate) min_version: (u32, u32),
    /// Programs required in the same folder.
    pub(crate) siblings: &'static [&'static str],
    /// Folders outside `PATH` whose sub-folders' `bin` may hold it.
    pub(crate) search_roots: &'static [&'static str],
}

impl Installed {
    /// Returns the first candidate that meets the requirements.
    pub(crate) fn find(&self) -> anyhow::Result<PathBuf> {
        let mut reason = format!("there is no {}", self.name);
        for program in self.candidates() {
            match self.check(&program) {
                Ok(()) => return Ok(program),
                Err(error) => reason = format!("{}: {error}", program.display()),
            }
        }
        anyhow::bail!(reason)
    }

    fn candidates(&self) -> Vec<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
        // Debian installs servers here, outside most users' `PATH`.
        folders.push("/usr/sbin".into());
        for parent in self.search_roots {
            let mut versions: Vec<PathBuf> = std::fs::read_dir(parent)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path().join("bin"))
                .collect();
            versions.sort();
            folders.extend(versions.into_iter().rev());
        }
        folders
            .iter()
            .filter_map(|folder| folder.join(self.name).canonicalize().ok())
            .collect()
    }

    pub(crate) fn check(&self, program: &Path) -> anyhow::Result<()> {
        let output = Command::new(program)
            .arg("--version")
            .stdin(Stdio::null())
            .output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = parse_version(&text).with_context(|| format!("no version in {text:?}"))?;
        let (major, minor) = self.min_version;
        ensure!(
            version >= self.min_version,
            "{}.{} is older than {major}.{minor}",
            version.0,
            version.1
        );

        let folder = program.parent().context("it lies in no folder")?;
        for companion in self.siblings {
            ensure!(
                folder.join(companion).exists(),
                "{companion} is not beside it"
            );
        }
        ensure!(
            server_can_enter(folder),
            "its folder is closed to the user that servers run as"
        );
        Ok(())
    }
}

/// Parses output such as `postgres (PostgreSQL) 18.1` or `nats-server: v2.14.6`.
fn parse_version(text: &str) -> Option<(u32, u32)> {
    text.split(|c: char| !c.is_ascii_digit() && c != '.')
        .find_map(|word| {
            let (major, rest) = word.split_once('.')?;
            let minor = rest.split('.').next()?;
            Some((major.parse().ok()?, minor.parse().ok()?))
        })
}

/// Runs `command`, killing it on drop. A failure includes its standard error.
pub(crate) async fn run(command: Command) -> anyhow::Result<Output> {
    let program = command.get_program().display().to_string();
    let mut command = tokio::process::Command::from(command);
    let child = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = child.await.with_context(|| format!("running {program}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(
        output.status.success(),
        "{program} exited with {}: {}",
        output.status,
        error.trim()
    );
    Ok(output)
}
