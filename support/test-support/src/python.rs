//! Tools that come from PyPI.

use std::path::PathBuf;
use std::process::Command;

use tokio::sync::Mutex;

use crate::find::run;
use crate::host::cache_folder;

/// schemathesis with the library that makes its requests, so that a seed always means the same
/// requests; and the schemas of Kubernetes.
const PACKAGES: [&str; 4] = [
    "cloudevents==2.2.0",
    "schemathesis==4.32.5",
    "hypothesis==6.175.0",
    "kubernetes-validate==1.37.0",
];

/// The folder with these packages, which other Python programs do not see. The first call installs
/// them.
pub async fn python_packages() -> anyhow::Result<PathBuf> {
    install_python_packages(&PACKAGES).await
}

/// Returns a folder with `packages`, for `PYTHONPATH`. It installs them unless an earlier call has.
pub async fn install_python_packages(packages: &[&str]) -> anyhow::Result<PathBuf> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let _guard = ONE_AT_A_TIME.lock().await;
    let folder = cache_folder()?.join(packages.join("-"));
    let complete = folder.join("complete");
    if !complete.exists() {
        let mut pip = Command::new("python3");
        pip.args(
            "-m pip install --quiet --disable-pip-version-check --upgrade --target".split(' '),
        );
        pip.arg(&folder).args(packages);
        run(pip).await?;
        std::fs::write(complete, "")?;
    }
    Ok(folder)
}
