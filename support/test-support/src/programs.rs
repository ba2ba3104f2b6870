//! The workspace's programs, built once per process.

use std::collections::BTreeSet;
use std::io::IsTerminal;
use std::path::{Path, PathBuf};

use anyhow::{Context, ensure};
use tokio::process::Command;
use tokio::sync::Mutex;

use crate::host::{build_folder, target_folder};

/// The root folder of the workspace in which this process runs.
pub fn workspace() -> PathBuf {
    let here = std::env::current_dir().expect("the current folder exists");
    let root = here
        .ancestors()
        .find(|folder| folder.join("Cargo.lock").exists());
    root.expect("the current folder is in a workspace")
        .to_owned()
}

/// The name of the service that `cargo dev new` copies.
pub const TEMPLATE: &str = "template-service";

/// The folder of a service or of the template, relative to the workspace.
pub fn service_folder(service: &str) -> String {
    if service == TEMPLATE {
        format!("support/{TEMPLATE}")
    } else {
        service.to_owned()
    }
}

/// The services of the workspace, sorted: every top-level folder whose name ends with `-service`.
pub fn services() -> anyhow::Result<Vec<String>> {
    let folders = std::fs::read_dir(workspace())?
        .map(|entry| Ok(entry?.file_name().to_string_lossy().into_owned()));
    let mut services = folders.collect::<std::io::Result<Vec<String>>>()?;
    services.retain(|name| name.ends_with("-service"));
    services.sort();
    Ok(services)
}

/// Builds one of the workspace's programs, and returns its path.
pub async fn program(name: &str) -> anyhow::Result<PathBuf> {
    build(&[name]).await?;
    stable_path(&build_folder()?.join(name))
}

/// Builds programs with the profile and the features of this process, so that no dependency
/// compiles twice.
pub async fn build(names: &[&str]) -> anyhow::Result<()> {
    static BUILT: Mutex<BTreeSet<String>> = Mutex::const_new(BTreeSet::new());
    let mut built = BUILT.lock().await;
    let missing: Vec<&str> = names
        .iter()
        .copied()
        .filter(|name| !built.contains(*name))
        .collect();
    if missing.is_empty() {
        return Ok(());
    }
    let folder = build_folder()?;
    let profile = match folder
        .file_name()
        .and_then(|name| name.to_str())
        .context("a build folder has a name")?
    {
        "debug" => "dev",
        other => other,
    };
    let mut cargo = cargo();
    cargo
        .args(["build", "--workspace", "--profile", profile, "--target-dir"])
        .arg(target_folder()?);
    cargo.args(missing.iter().map(|name| format!("--bin={name}")));
    cargo.args(cfg!(feature = "crash-points").then_some("--features=test-support/crash-points"));
    cargo.args((!std::io::stderr().is_terminal()).then_some("--quiet"));
    let status = cargo
        .current_dir(workspace())
        .status()
        .await
        .context("running cargo")?;
    ensure!(
        status.success(),
        "cargo cannot build {}",
        missing.join(", ")
    );
    for name in missing {
        let program = folder.join(name);
        link(&program, &stable_path(&program)?).with_context(|| format!("linking {name}"))?;
        built.insert(name.to_owned());
    }
    Ok(())
}

/// Returns a path to `program` that a build with other features does not replace.
#[cfg(all(feature = "fixtures", feature = "crash-points"))]
pub(crate) async fn pin(program: &Path) -> anyhow::Result<PathBuf> {
    static PINNED: Mutex<BTreeSet<PathBuf>> = Mutex::const_new(BTreeSet::new());
    let path = stable_path(program)?;
    let mut pinned = PINNED.lock().await;
    if !pinned.contains(&path) {
        link(program, &path).with_context(|| format!("linking {}", program.display()))?;
        pinned.insert(path.clone());
    }
    Ok(path)
}

/// Programs run from a folder for their features, because a build with other features replaces
/// cargo's own files. That folder is beside the program, because a link cannot cross file systems.
fn stable_path(program: &Path) -> anyhow::Result<PathBuf> {
    let folder = program.with_file_name(if cfg!(feature = "crash-points") {
        "crash-points"
    } else {
        "programs"
    });
    std::fs::create_dir_all(&folder)?;
    Ok(folder.join(program.file_name().context("a program has a name")?))
}

/// Replaces `to` atomically with a hard link. A copy could fail to start with `ETXTBSY`, if another
/// thread forks while it is open for writing.
///
/// macOS gets a copy all the same, because it sometimes kills a program that is started through a
/// new hard link. Cargo copies there for the same reason (its issue 10060).
fn link(from: &Path, to: &Path) -> std::io::Result<()> {
    let temporary = to.with_extension(std::process::id().to_string());
    if cfg!(target_os = "macos") {
        std::fs::copy(from, &temporary)?;
    } else {
        std::fs::hard_link(from, &temporary)?;
    }
    std::fs::rename(&temporary, to)?;
    // `rename` does nothing if both names link to the same file.
    if temporary.exists() {
        std::fs::remove_file(temporary)
    } else {
        Ok(())
    }
}

/// Returns a `cargo` command without the parent cargo's variables, which would trigger rebuilds.
pub fn cargo() -> Command {
    let mut cargo = Command::new(std::env::var_os("CARGO").unwrap_or("cargo".into()));
    cargo.kill_on_drop(true);
    for (variable, _) in std::env::vars_os() {
        let name = variable.to_string_lossy();
        if name.starts_with("CARGO_PKG_") || name.starts_with("CARGO_MANIFEST_") {
            cargo.env_remove(&variable);
        }
    }
    cargo
}
