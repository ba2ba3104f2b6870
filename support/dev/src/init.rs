//! `cargo dev init`: creates a team's own repository, which depends on this one.

use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use anyhow::{Context, ensure};

use crate::cargo::cargo;
use crate::origin::Origin;
use crate::skeleton::Skeleton;

/// Create a repository of your own, which depends on this one
#[derive(Debug, clap::Parser)]
#[command(bin_name = "cargo dev init")]
pub struct Init {
    /// A new or empty folder, such as ../hotel
    path: PathBuf,
    /// Where to fetch the library [default: this clone's origin]
    #[arg(long, value_name = "URL")]
    git: Option<String>,
    /// A commit, tag or branch [default: this clone's commit]
    #[arg(long)]
    rev: Option<String>,
}

/// Writes the repository, and pins the library to one commit.
pub fn init(options: &Init) -> anyhow::Result<()> {
    let path = std::path::absolute(&options.path)?;
    ensure_is_empty(&path)?;
    if options.git.is_none() || options.rev.is_none() {
        ensure_is_a_clone(Path::new("."))?;
    }
    let origin = match &options.git {
        Some(address) => Origin::parse(address, &std::env::current_dir()?)?,
        None => origin_of_this_clone()?,
    };
    let revision = match &options.rev {
        Some(revision) => revision.clone(),
        None => git(Path::new("."), &["rev-parse", "HEAD"])?,
    };

    // The files come from a fresh clone and not from this one. That proves that the origin has the
    // commit, and the files then fit the pinned library even if `--rev` names another commit.
    let checkout = tempfile::tempdir()?;
    let commit = check_out(&origin, &revision, checkout.path())?;
    std::fs::create_dir_all(&path).with_context(|| path.display().to_string())?;
    let path = path.canonicalize()?;
    let skeleton = Skeleton {
        library: checkout.path(),
        origin: &origin,
        commit: &commit,
    };
    skeleton.write(&path)?;
    git(&path, &["init", "--quiet", "--initial-branch=main"])?;
    resolve_dependencies(&path)?;

    let shown = options.path.display();
    println!("\n✓ {shown} depends on {} at {commit:.12}\n", origin.url());
    println!("Read its README.md, and add your first service:");
    println!("  cd {shown}");
    println!("  cargo dev new booking --publishes RoomBooked,RoomVacated\n");
    warn_about_the_pin(options, &origin)
}

/// A clone of an empty repository counts as empty, and so does a folder that the Finder of macOS has opened.
fn ensure_is_empty(path: &Path) -> anyhow::Result<()> {
    if !path.exists() {
        return Ok(());
    }
    for entry in std::fs::read_dir(path).with_context(|| path.display().to_string())? {
        ensure!(
            matches!(entry?.file_name().to_str(), Some(".git" | ".DS_Store")),
            "{} is not empty: choose a new folder",
            path.display()
        );
    }
    Ok(())
}

/// A ZIP archive has no origin and no commit. If it was unpacked inside another repository, git would
/// report those of that repository, so we ask for one of our own files.
fn ensure_is_a_clone(folder: &Path) -> anyhow::Result<()> {
    let file = ":/support/dev/Cargo.toml";
    git(folder, &["ls-files", "--error-unmatch", file]).context(
        "this folder is not a git clone of the library, so it has no commit to depend on. \
         Run this command in a clone, or give both --git and --rev",
    )?;
    Ok(())
}

/// The remote `origin`, or this clone itself if it has no such remote.
fn origin_of_this_clone() -> anyhow::Result<Origin> {
    let root = PathBuf::from(git(Path::new("."), &["rev-parse", "--show-toplevel"])?);
    let address = git(
        &root,
        &["config", "--default=.", "--get", "remote.origin.url"],
    )?;
    Origin::parse(&address, &root)
}

/// Clones the origin into `folder`, checks `revision` out, and returns the commit's full hash.
fn check_out(origin: &Origin, revision: &str, folder: &Path) -> anyhow::Result<String> {
    let url = origin.url();
    eprintln!("  fetching {url}");
    git(folder, &["clone", "--quiet", "--no-checkout", url, "."]).with_context(|| {
        format!(
            "cannot fetch {url}. Cargo will use this URL without a password or token, so a \
                 private origin needs an SSH key or one of git's credential helpers"
        )
    })?;
    // A fresh clone knows most branches only under the name of the remote.
    for name in [revision.to_owned(), format!("origin/{revision}")] {
        let name = format!("{name}^{{commit}}");
        if let Ok(commit) = git(
            folder,
            &["rev-parse", "--verify", "--end-of-options", &name],
        ) {
            git(folder, &["checkout", "--quiet", &commit])?;
            return Ok(commit);
        }
    }
    anyhow::bail!(
        "{url} does not have {revision}, so nobody could build your repository. \
         Push that commit, or choose another with --rev or --git"
    )
}

/// Fetches the library, and adds it to `Cargo.lock`.
///
/// The lock file is a copy of ours, so the team starts with the versions that we test. Cargo removes
/// the crates that only we need.
fn resolve_dependencies(repository: &Path) -> anyhow::Result<()> {
    let mut update = cargo();
    update
        .args(["update", "--workspace", "--quiet"])
        .current_dir(repository);
    ensure!(
        update.status()?.success(),
        "cargo cannot fetch the dependencies; run `cargo fetch` in {} to try again",
        repository.display()
    );
    // Once more for the Dockerfile, which cannot log in to a private origin. Everything but the
    // image works without this, so a failure is only a warning.
    update.env("CARGO_HOME", repository.join("target/docker"));
    if !update.status()?.success() {
        let warning = "The library is not in target/docker. README.md says when you need it there.";
        eprintln!("warning: {warning}");
    }
    Ok(())
}

fn warn_about_the_pin(options: &Init, origin: &Origin) -> anyhow::Result<()> {
    if origin.is_local() {
        eprintln!(
            "warning: Others cannot fetch {}, because it exists only on this machine. Before you \
             share your repository, push the library to a server, and put that URL into Cargo.toml.",
            origin.url()
        );
    }
    if options.rev.is_none() && !git(Path::new("."), &["status", "--porcelain"])?.is_empty() {
        eprintln!(
            "warning: This clone has uncommitted changes, and the pinned commit does not include them."
        );
    }
    Ok(())
}

/// Runs git in `folder`, and returns what it printed.
fn git(folder: &Path, arguments: &[&str]) -> anyhow::Result<String> {
    let mut git = Command::new("git");
    git.args(arguments).current_dir(folder).stdin(Stdio::null());
    let output = git.output().context("running git")?;
    ensure!(
        output.status.success(),
        "git {}: {}",
        arguments[0],
        String::from_utf8_lossy(&output.stderr).trim()
    );
    Ok(String::from_utf8(output.stdout)?.trim().to_owned())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_unpacked_archive_is_not_a_clone() {
        let archive = tempfile::tempdir().unwrap();
        let archive = archive.path();
        std::fs::create_dir_all(archive.join("support/dev")).unwrap();
        std::fs::write(archive.join("support/dev/Cargo.toml"), "").unwrap();
        let error = ensure_is_a_clone(archive).unwrap_err();
        assert!(error.to_string().contains("--git and --rev"), "{error}");

        git(archive, &["init"]).unwrap();
        assert!(ensure_is_a_clone(archive).is_err());

        git(archive, &["add", "."]).unwrap();
        ensure_is_a_clone(&archive.join("support")).unwrap();
    }
}
