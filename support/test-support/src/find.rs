//! Finds a program that is installed on this machine.

use std::path::{Path, PathBuf};
use std::process::{Command, Output, Stdio};

use anyhow::{Context, ensure};

use crate::place::server_can_enter;

/// A program that a machine may have.
pub(crate) struct Installed {
    pub(crate) name: &'static str,
    /// The oldest version that serves, as major and minor number.
    pub(crate) oldest: (u32, u32),
    /// What has to lie beside it.
    pub(crate) companions: &'static [&'static str],
    /// Folders outside `PATH` whose sub-folders' `bin` may hold it.
    pub(crate) elsewhere: &'static [&'static str],
}

impl Installed {
    /// The first that is new enough, complete and open to the user that servers run as.
    pub(crate) fn find(&self) -> anyhow::Result<PathBuf> {
        let mut reason = format!("there is no {}", self.name);
        for program in self.candidates() {
            match self.check(&program) {
                Ok(()) => return Ok(program),
                Err(why) => reason = format!("{}: {why}", program.display()),
            }
        }
        anyhow::bail!(reason)
    }

    fn candidates(&self) -> Vec<PathBuf> {
        let path = std::env::var_os("PATH").unwrap_or_default();
        let mut folders: Vec<PathBuf> = std::env::split_paths(&path).collect();
        // Debian's place for servers, which is not in the path of every user.
        folders.push("/usr/sbin".into());
        for parent in self.elsewhere {
            let mut versions: Vec<PathBuf> = std::fs::read_dir(parent)
                .into_iter()
                .flatten()
                .flatten()
                .map(|entry| entry.path().join("bin"))
                .collect();
            versions.sort();
            folders.extend(versions.into_iter().rev());
        }
        folders.iter().filter_map(|folder| folder.join(self.name).canonicalize().ok()).collect()
    }

    pub(crate) fn check(&self, program: &Path) -> anyhow::Result<()> {
        let output = Command::new(program).arg("--version").stdin(Stdio::null()).output()?;
        let text = String::from_utf8_lossy(&output.stdout);
        let version = version_in(&text).with_context(|| format!("no version in {text:?}"))?;
        let (major, minor) = self.oldest;
        ensure!(version >= self.oldest, "{}.{} is older than {major}.{minor}", version.0, version.1);

        let folder = program.parent().context("it lies in no folder")?;
        for companion in self.companions {
            ensure!(folder.join(companion).exists(), "{companion} is not beside it");
        }
        ensure!(server_can_enter(folder), "its folder is closed to the user that servers run as");
        Ok(())
    }
}

/// The first thing that looks like a version, as in `postgres (PostgreSQL) 18.1` or `nats-server: v2.14.6`.
fn version_in(text: &str) -> Option<(u32, u32)> {
    text.split(|c: char| !c.is_ascii_digit() && c != '.').find_map(|word| {
        let (major, rest) = word.split_once('.')?;
        let minor = rest.split('.').next()?;
        Some((major.parse().ok()?, minor.parse().ok()?))
    })
}

/// Runs `command` to its end, or until its caller stops waiting; what it says on standard error
/// becomes the error.
pub(crate) async fn run(command: Command) -> anyhow::Result<Output> {
    let what = command.get_program().display().to_string();
    let mut command = tokio::process::Command::from(command);
    let running = command.stdin(Stdio::null()).kill_on_drop(true).output();
    let output = running.await.with_context(|| format!("running {what}"))?;
    let error = String::from_utf8_lossy(&output.stderr);
    ensure!(output.status.success(), "{what} ended with {}: {}", output.status, error.trim());
    Ok(output)
}
