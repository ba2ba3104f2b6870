//! Tools from npm.

use tokio::process::Command;
use tokio::sync::Mutex;

use crate::find::run;
use crate::host::cache_folder;

/// Installs `package`, and returns a `node` command that can require it.
pub async fn node_with(package: &str) -> anyhow::Result<Command> {
    static ONE_AT_A_TIME: Mutex<()> = Mutex::const_new(());
    let _guard = ONE_AT_A_TIME.lock().await;
    let folder = cache_folder()?.join(package.replace(['@', '/'], "-"));
    std::fs::create_dir_all(&folder)?;
    let mut npm = std::process::Command::new("npm");
    npm.args([
        "install",
        package,
        "--prefix=.",
        "--ignore-scripts",
        "--no-audit",
        "--no-fund",
    ])
    .current_dir(&folder);
    run(npm).await?;
    let mut node = Command::new("node");
    node.env("NODE_PATH", folder.join("node_modules"))
        .kill_on_drop(true);
    Ok(node)
}
