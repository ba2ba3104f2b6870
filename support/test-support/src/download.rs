//! Downloads a missing server into `target/`, without root.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;

use anyhow::Context;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use crate::find::{Installed, run};
use crate::keeper::Folder;
use crate::logs::short_path;
use crate::place::{private_folder, server_can_enter, stack_folder};
use crate::screen::say;

const DOWNLOAD_TIMEOUT: Duration = Duration::from_secs(15 * 60);

/// How to download a server.
pub(crate) struct Download {
    /// The folder in `target/e2e`.
    pub(crate) folder: &'static str,
    /// A shell script that runs in the empty folder. It puts the programs into `bin`, or prints what to install.
    pub(crate) script: &'static str,
}

impl Download {
    /// Returns the path of the program, after downloading it if necessary.
    pub(crate) async fn fetch(&self, wanted: &Installed) -> anyhow::Result<PathBuf> {
        let mut folder = stack_folder()?.join(self.folder);
        // Tests and `cargo dev` may start at the same time.
        let lock = File::create(folder.with_added_extension("lock"))?;
        let _lock = tokio::task::spawn_blocking(move || lock.lock().map(|()| lock)).await??;
        let complete = folder.join("complete");
        if !complete.exists() {
            say(&format!("downloading {} into {}, once", wanted.name, short_path(&folder)));
            self.run_script(&folder).await.with_context(|| format!("cannot download {}", wanted.name))?;
            File::create(complete)?;
        }
        if !server_can_enter(&folder) {
            folder = self.readable_copy(&folder).await?;
        }
        let program = folder.join("bin").join(wanted.name);
        wanted.check(&program).with_context(|| program.display().to_string())?;
        Ok(program)
    }

    async fn run_script(&self, folder: &Path) -> anyhow::Result<()> {
        if folder.exists() {
            // An earlier download was interrupted.
            std::fs::remove_dir_all(folder)?;
        }
        std::fs::create_dir(folder)?;
        let mut shell = Command::new("sh");
        shell.args(["-euc", self.script]).current_dir(folder);
        timeout(DOWNLOAD_TIMEOUT, run(shell)).await?.map(drop)
    }

    /// Servers of root run as `nobody`, who cannot read a clone in root's home.
    async fn readable_copy(&self, folder: &Path) -> anyhow::Result<PathBuf> {
        static COPIES: OnceCell<Folder> = OnceCell::const_new();
        let copy = COPIES.get_or_try_init(async || private_folder("programs")).await?.path().join(self.folder);
        if !copy.exists() {
            let mut command = Command::new("cp");
            command.arg("-Rp").arg(folder).arg(&copy);
            run(command).await?;
        }
        Ok(copy)
    }
}
