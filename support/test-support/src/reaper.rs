//! Cleans up programs, folders and containers, however this process exits.
//!
//! Destructors do not run after Ctrl-C, `kill -9` or for statics. So a reaper shell blocks on a
//! pipe, which the kernel closes when this process exits, and then cleans up.
//!
//! A destructor writes a line into the pipe, because closing it is not enough. macOS sets
//! close-on-exec only after it has created a pipe, so a child that another thread starts at that
//! moment inherits the pipe and keeps it open. The destructor would then wait for ever.

use std::io::{self, Write};
use std::os::unix::process::CommandExt;
use std::path::{Path, PathBuf};
use std::process::{Child, ChildStdin, Command, ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};

use crate::shell::isolated_command;
use crate::wait::wait_until;

/// `exec` preserves the process id and exit status. The reaper is a grandchild, so the program has
/// no unexpected child.
const REAPER_SCRIPT: &str = r#"
exec 3<&0 </dev/null
program=$$ signal=$1
shift
(
  (
    trap '' HUP INT TERM
    read -r line <&3
    [ "$line" = released ] && exit
    kill -s "$signal" "$program"
    kill -s CONT "$program"
    tries=0
    while [ $tries -lt 100 ]; do
      kill -0 "$program" || exit
      sleep 0.1
      tries=$((tries + 1))
    done
    kill -s KILL "$program"
  ) >/dev/null 2>&1 &
)
exec 3<&-
exec "$@"
"#;

/// Returns an [`isolated_command`] for [`Program::spawn`]. The program receives `exit_signal` when
/// this process exits.
pub fn reaped_command(program: &Path, exit_signal: &str) -> Command {
    let mut command = isolated_command("sh");
    command
        .args(["-c", REAPER_SCRIPT, "sh", exit_signal])
        .arg(program);
    command
}

/// A child process that is stopped on drop, or when this process exits.
#[derive(Debug)]
pub struct Program {
    child: Child,
    reaper_pipe: Option<ChildStdin>,
}

impl Program {
    /// Starts a [`reaped_command`] command in a process group of its own, which Ctrl-C does not
    /// reach.
    pub fn spawn(mut command: Command) -> io::Result<Self> {
        let mut child = command.stdin(Stdio::piped()).process_group(0).spawn()?;
        let reaper_pipe = child.stdin.take();
        Ok(Self { child, reaper_pipe })
    }

    /// Its process id.
    pub fn pid(&self) -> Pid {
        Pid::from_child(&self.child)
    }

    /// Its exit status, if it has exited.
    pub fn exit_status(&mut self) -> io::Result<Option<ExitStatus>> {
        let status = self.child.try_wait()?;
        if status.is_some()
            && let Some(mut reaper_pipe) = self.reaper_pipe.take()
        {
            // Release the reaper, because the process id may be reused.
            let _ = reaper_pipe.write_all(b"released\n");
        }
        Ok(status)
    }

    /// Sends it a signal.
    pub fn signal(&self, signal: Signal) -> io::Result<()> {
        Ok(kill_process(self.pid(), signal)?)
    }

    /// Sends `signal` and waits for the exit.
    pub async fn stop(&mut self, signal: Signal, deadline: Duration) -> anyhow::Result<ExitStatus> {
        if let Some(status) = self.exit_status()? {
            return Ok(status);
        }
        self.signal(signal)?;
        wait_until(deadline, "the program exits", async || {
            self.exit_status()?
                .ok_or_else(|| io::Error::other("it still runs"))
        })
        .await
    }
}

impl Drop for Program {
    fn drop(&mut self) {
        if !matches!(self.exit_status(), Ok(Some(_))) {
            wake_reaper(self.reaper_pipe.take());
            let _ = self.child.wait();
        }
    }
}

/// A shell command that runs on drop, or when this process exits.
#[derive(Debug)]
pub(crate) struct CleanupGuard {
    shell: Child,
}

impl CleanupGuard {
    pub(crate) fn run(script: &str, argument: &str) -> io::Result<Self> {
        let script = format!("trap '' HUP INT TERM; read -r _; {script}");
        let shell = Command::new("sh")
            .args(["-c", &script, "sh", argument])
            .stdin(Stdio::piped())
            .stdout(Stdio::null())
            .stderr(Stdio::null())
            .process_group(0)
            .spawn()?;
        Ok(Self { shell })
    }
}

impl Drop for CleanupGuard {
    fn drop(&mut self) {
        wake_reaper(self.shell.stdin.take());
        let _ = self.shell.wait();
    }
}

fn wake_reaper(pipe: Option<ChildStdin>) {
    if let Some(mut pipe) = pipe {
        // This fails only if the reaper has already ended.
        let _ = pipe.write_all(b"clean up\n");
    }
}

/// A folder that is removed on drop, or when this process exits.
#[derive(Debug)]
pub struct Folder {
    path: PathBuf,
    _removal: CleanupGuard,
}

impl Folder {
    pub(crate) fn create(path: PathBuf) -> anyhow::Result<Self> {
        // Retry, because a stopping server may still write to the folder.
        let removal = CleanupGuard::run(
            r#"tries=0; while [ -e "$1" ] && [ $tries -lt 300 ]; do
                 rm -rf -- "$1" || sleep 0.1; tries=$((tries + 1)); done"#,
            path.to_str()
                .ok_or_else(|| anyhow::anyhow!("{} is not UTF-8", path.display()))?,
        )?;
        std::fs::create_dir(&path)?;
        Ok(Self {
            path,
            _removal: removal,
        })
    }

    /// Its location.
    pub fn path(&self) -> &Path {
        &self.path
    }
}

#[cfg(test)]
mod tests {
    use std::os::fd::{AsFd, OwnedFd};
    use std::sync::mpsc;

    use super::*;

    /// Keeps the pipe open, as a child that has inherited it does.
    fn leak(pipe: Option<&ChildStdin>) -> OwnedFd {
        pipe.unwrap().as_fd().try_clone_to_owned().unwrap()
    }

    fn assert_drop_returns(value: impl Send + 'static) {
        let (sender, dropped) = mpsc::channel();
        std::thread::spawn(move || {
            drop(value);
            sender.send(())
        });
        dropped
            .recv_timeout(Duration::from_secs(30))
            .expect("the destructor returns");
    }

    #[test]
    fn a_dropped_program_ends_although_its_pipe_has_leaked() {
        let mut command = reaped_command(Path::new("sleep"), "KILL");
        command.arg("3600");
        let program = Program::spawn(command).unwrap();
        let _leaked = leak(program.reaper_pipe.as_ref());
        assert_drop_returns(program);
    }

    #[test]
    fn a_dropped_folder_is_removed_although_its_pipe_has_leaked() {
        let folder = crate::private_folder("leak").unwrap();
        let path = folder.path().to_owned();
        let _leaked = leak(folder._removal.shell.stdin.as_ref());
        assert_drop_returns(folder);
        assert!(!path.exists());
    }
}
