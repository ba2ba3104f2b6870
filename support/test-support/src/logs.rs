//! Log files: one per program, in one folder per run.

use std::collections::BTreeSet;
use std::fs::{File, TryLockError};
use std::io::ErrorKind;
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use anyhow::Context;

use crate::host::cache_folder;

static RUN: Mutex<Option<Run>> = Mutex::new(None);

/// The folder of this process, such as `target/e2e/logs/dev-1`, and the files in use.
struct Run {
    folder: PathBuf,
    /// Held until this process exits, so that no other process uses the folder.
    _lock: File,
    taken: BTreeSet<PathBuf>,
}

/// An empty file for a program's output, in a folder named after the test that runs on this thread.
pub fn new_log(name: &str) -> anyhow::Result<PathBuf> {
    let mut run = RUN.lock().expect("nothing panics under this lock");
    if run.is_none() {
        *run = Some(Run::begin()?);
    }
    run.as_mut().context("the run has started")?.new_log(name)
}

impl Run {
    /// Uses the first folder of this program that no running process holds.
    fn begin() -> anyhow::Result<Self> {
        let logs = cache_folder()?.join("logs");
        let program = program_name()?;
        for number in 1.. {
            let folder = logs.join(format!("{program}-{number}"));
            std::fs::create_dir_all(&folder)?;
            let lock = File::create(folder.join("lock"))?;
            match lock.try_lock() {
                Ok(()) => {
                    return Ok(Self {
                        folder,
                        _lock: lock,
                        taken: BTreeSet::new(),
                    });
                }
                Err(TryLockError::WouldBlock) => {}
                Err(TryLockError::Error(error)) => return Err(error.into()),
            }
        }
        unreachable!("numbers do not run out")
    }

    fn new_log(&mut self, name: &str) -> anyhow::Result<PathBuf> {
        let folder = match std::thread::current().name() {
            None | Some("main") => self.folder.clone(),
            Some(test) => self.folder.join(test.replace("::", ".")),
        };
        std::fs::create_dir_all(&folder)?;
        let mut numbered = (1..).map(|number| folder.join(format!("{name}-{number}.log")));
        let log = numbered
            .find(|log| self.taken.insert(log.clone()))
            .context("numbers do not run out")?;
        match std::fs::remove_file(&log) {
            Err(error) if error.kind() != ErrorKind::NotFound => Err(error.into()),
            _ => Ok(log),
        }
    }
}

/// The name of the program that runs, without the hash that cargo gives to a test program.
fn program_name() -> anyhow::Result<String> {
    let executable = std::env::current_exe()?;
    let stem = executable
        .file_stem()
        .and_then(|stem| stem.to_str())
        .context("the program has a name")?;
    Ok(stem.split('-').next().unwrap_or(stem).to_owned())
}

/// Formats a path relative to the current folder, if possible.
pub fn short_path(path: &Path) -> String {
    let here = std::env::current_dir().unwrap_or_default();
    path.strip_prefix(here)
        .unwrap_or(path)
        .display()
        .to_string()
}
