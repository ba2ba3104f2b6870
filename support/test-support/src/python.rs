//! Tools that come from PyPI.

use std::path::PathBuf;
use std::process::Stdio;

use tokio::process::Command;
use tokio::sync::OnceCell;

use crate::place::stack_folder;
use crate::screen::say;

/// schemathesis with the library that makes its requests, so that a seed always means the same requests; and the schemas of
/// Kubernetes.
const PACKAGES: [&str; 3] = ["schemathesis==4.32.5", "hypothesis==6.175.0", "kubernetes-validate==1.37.0"];

/// The folder with these packages, which other Python programs do not see. The first call installs them. If pip cannot,
/// this prints a line and returns `None`, and the test skips.
pub async fn python_packages() -> Option<PathBuf> {
    static INSTALLED: OnceCell<Option<PathBuf>> = OnceCell::const_new();
    INSTALLED.get_or_init(install).await.clone()
}

async fn install() -> Option<PathBuf> {
    let folder = stack_folder().ok()?.join(PACKAGES.join("-"));
    let complete = folder.join("complete");
    if !complete.exists() {
        let mut pip = Command::new("python3");
        pip.args("-m pip install --quiet --disable-pip-version-check --root-user-action ignore --upgrade".split(' '));
        let installed = pip.arg("--target").arg(&folder).args(PACKAGES).stdin(Stdio::null()).status().await;
        if !installed.is_ok_and(|status| status.success()) {
            say(&format!("skipped where a tool from PyPI is needed: pip cannot install {}", PACKAGES.join(", ")));
            return None;
        }
        std::fs::write(complete, "").ok()?;
    }
    Some(folder)
}
