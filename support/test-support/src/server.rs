//! A running server, to be stopped, frozen and started again.

use std::fmt;
use std::fs::File;
use std::path::Path;
use std::process::{Command, ExitStatus};
use std::time::Duration;

use anyhow::{Context, anyhow, bail};
use rustix::process::{Pid, Signal, kill_process};
use tokio::sync::Mutex;
use tokio::time::sleep;

#[cfg(feature = "docker")]
use crate::docker::Container;
use crate::find::run;
use crate::host::{as_server_user, tail};
use crate::reaper::{Folder, Program};

const STOP_TIMEOUT: Duration = Duration::from_secs(30);
const EXTERNAL: &str = "an external server can be neither stopped nor frozen";
const STOPPED: &str = "the server is stopped";
const LOG: &str = "log";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

pub(crate) enum Server {
    External,
    #[cfg(feature = "docker")]
    Container(Container),
    Process(Process),
}

impl fmt::Debug for Server {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self {
            Self::External => "External",
            #[cfg(feature = "docker")]
            Self::Container(_) => "Container",
            Self::Process(_) => "Process",
        })
    }
}

/// A server that runs on this machine, with its data in a folder of its own.
pub(crate) struct Process {
    command: Box<dyn Fn() -> Command + Send + Sync>,
    running: Mutex<Option<Program>>,
    // After the program, because fields are dropped in this order.
    folder: Folder,
}

impl Server {
    /// Runs `command`, now and again after a stop, on data in `folder`.
    pub(crate) fn run(
        folder: Folder,
        command: impl Fn() -> Command + Send + Sync + 'static,
    ) -> anyhow::Result<Self> {
        let running = Mutex::new(Some(spawn(command(), folder.path())?));
        Ok(Self::Process(Process {
            command: Box::new(command),
            running,
            folder,
        }))
    }

    /// Stops it by a signal, and returns when it has exited.
    pub(crate) async fn stop(&self, signal: Signal) -> anyhow::Result<()> {
        match self {
            Self::External => bail!(EXTERNAL),
            #[cfg(feature = "docker")]
            Self::Container(container) => container.stop(signal, STOP_TIMEOUT).await,
            Self::Process(process) => {
                let mut running = process.running.lock().await;
                running
                    .as_mut()
                    .context(STOPPED)?
                    .stop(signal, STOP_TIMEOUT)
                    .await
                    .with_context(|| tail(&process.folder.path().join(LOG)))?;
                *running = None;
                Ok(())
            }
        }
    }

    /// Restarts a stopped server with the same port and data.
    pub(crate) async fn restart(&self) -> anyhow::Result<()> {
        match self {
            Self::External => bail!(EXTERNAL),
            #[cfg(feature = "docker")]
            Self::Container(container) => Ok(container.inner.start().await?),
            Self::Process(process) => {
                *process.running.lock().await =
                    Some(spawn((process.command)(), process.folder.path())?);
                Ok(())
            }
        }
    }

    /// Suspends the process, leaving its connections open.
    pub(crate) async fn freeze(&self) -> anyhow::Result<()> {
        match self {
            Self::External => bail!(EXTERNAL),
            #[cfg(feature = "docker")]
            Self::Container(container) => Ok(container.inner.pause().await?),
            Self::Process(process) => process.signal_with_children(Signal::STOP).await,
        }
    }

    /// Undoes [`Self::freeze`].
    pub(crate) async fn thaw(&self) -> anyhow::Result<()> {
        match self {
            Self::External => bail!(EXTERNAL),
            #[cfg(feature = "docker")]
            Self::Container(container) => Ok(container.inner.unpause().await?),
            Self::Process(process) => process.signal_with_children(Signal::CONT).await,
        }
    }

    /// Runs a shell script in the working directory of the server, as its user.
    pub(crate) async fn shell(&self, script: &str) -> anyhow::Result<()> {
        match self {
            Self::External => bail!(EXTERNAL),
            #[cfg(feature = "docker")]
            Self::Container(container) => container.shell(script).await,
            Self::Process(process) => {
                let mut shell = Command::new("sh");
                as_server_user(&mut shell)
                    .args(["-c", script])
                    .current_dir(process.folder.path());
                run(shell).await.map(drop)
            }
        }
    }

    /// The data folder or container id. `None` for an external server.
    pub(crate) fn resource(&self) -> Option<String> {
        match self {
            Self::External => None,
            #[cfg(feature = "docker")]
            Self::Container(container) => Some(container.inner.id().to_owned()),
            Self::Process(process) => Some(process.folder.path().display().to_string()),
        }
    }

    /// All that a local server has logged, over all its starts.
    pub(crate) fn log(&self) -> anyhow::Result<String> {
        let Self::Process(process) = self else {
            bail!("only a local server has a log file");
        };
        Ok(std::fs::read_to_string(process.folder.path().join(LOG))?)
    }

    /// Waits for `ready`, failing early if the process exits.
    pub(crate) async fn wait_until(
        &self,
        ready: impl Future<Output = anyhow::Result<()>>,
    ) -> anyhow::Result<()> {
        let Self::Process(process) = self else {
            return ready.await;
        };
        let result = tokio::select! {
            result = ready => result,
            status = process.wait_for_exit() => Err(anyhow!("it exited with {status}")),
        };
        result.with_context(|| tail(&process.folder.path().join(LOG)))
    }
}

impl Process {
    async fn wait_for_exit(&self) -> ExitStatus {
        loop {
            if let Some(Ok(Some(status))) =
                self.running.lock().await.as_mut().map(Program::exit_status)
            {
                return status;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    async fn signal_with_children(&self, signal: Signal) -> anyhow::Result<()> {
        let leader = self.running.lock().await.as_ref().context(STOPPED)?.pid();
        let mut list = Command::new("ps");
        list.args(["-A", "-o", "pid=", "-o", "ppid="]);
        // The parent first, so that it forks no more children.
        kill_process(leader, signal)?;
        let processes = run(list).await?;
        for line in String::from_utf8(processes.stdout)?.lines() {
            let ids: Vec<_> = line
                .split_whitespace()
                .flat_map(str::parse)
                .map(Pid::from_raw)
                .collect();
            if let [Some(process), Some(parent)] = ids[..]
                && parent == leader
            {
                // It may have ended since it was listed.
                let _ = kill_process(process, signal);
            }
        }
        Ok(())
    }
}

fn spawn(mut command: Command, folder: &Path) -> anyhow::Result<Program> {
    let log = File::options()
        .create(true)
        .append(true)
        .open(folder.join(LOG))?;
    as_server_user(&mut command)
        .current_dir(folder)
        .stdout(log.try_clone()?)
        .stderr(log);
    Ok(Program::spawn(command)?)
}
