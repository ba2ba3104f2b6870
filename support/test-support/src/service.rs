//! The workspace's programs as running processes.

use std::fs::File;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use anyhow::{Context, anyhow, ensure};
use rustix::process::Signal;

use crate::dev_env::development_settings;
use crate::host::{free_port, tail};
use crate::http::http_client;
use crate::logs::new_log;
use crate::nats::{CLUSTER_SIZE, broker_is_cluster};
use crate::pooler::Pooler;
use crate::programs::program;
use crate::reaper::{Program, reaped_command};
use crate::shell::log_filter_note;
use crate::wait::wait_until;

const KILL_TIMEOUT: Duration = Duration::from_secs(10);
/// The crash point at which a program dies; see `outbox_core::internal`.
const CRASH_AT: &str = "CRASH_AT";
const POLL_INTERVAL: Duration = Duration::from_millis(100);

/// One running program of the workspace, such as `order-service`.
///
/// It is killed on drop, or when this process exits. It logs to `target/e2e/logs`; a panicking test
/// prints the tail.
#[derive(Debug)]
pub struct Service {
    name: String,
    program: PathBuf,
    settings: Vec<(String, String)>,
    http: String,
    admin: String,
    log: PathBuf,
    running: tokio::sync::Mutex<Program>,
    /// Its own PgBouncer, if `E2E_POOLER` asks for one.
    pooler: Option<Pooler>,
    neighbours: tokio::task::JoinSet<()>,
}

impl Service {
    /// Starts a program with the settings of the environment, of the service's `dev.env`, and of
    /// `settings`, where a later source wins. The program listens on free ports, unless `settings`
    /// has `HTTP_ADDR` and `ADMIN_ADDR`.
    #[doc(hidden)]
    pub async fn start(name: &str, settings: &[(&str, &str)]) -> anyhow::Result<Self> {
        let setting = |variable| {
            settings
                .iter()
                .rfind(|(name, _)| *name == variable)
                .map(|(_, value)| *value)
        };
        let mut settings = settings.to_vec();
        let mut pooler = None;
        let pooled_url;
        if let Some(database) = setting("DATABASE_URL").filter(|_| uses_pooler()) {
            pooled_url = pooler
                .insert(Pooler::start(database).await?)
                .url_for(database)?;
            settings.extend([("DATABASE_URL", &*pooled_url)]);
            // CDC needs a direct connection.
            settings.insert(0, ("REPLICATION_URL", database));
        }
        let mut service = Self::start_program(program(name).await?, &settings)?;
        service.pooler = pooler;
        service.neighbours = crate::neighbours::provide_streams(name, setting("NATS_URL"))?;
        Ok(service)
    }

    /// Starts this program, which [`Service::start`] would build first. The tests of a service's
    /// own package know it as `env!("CARGO_BIN_EXE_<its name>")`.
    #[doc(hidden)]
    pub fn start_program(
        program: impl Into<PathBuf>,
        settings: &[(&str, &str)],
    ) -> anyhow::Result<Self> {
        let program = program.into();
        let name = program
            .file_name()
            .context("a program has a name")?
            .to_string_lossy()
            .into_owned();
        let mut settings: Vec<(String, String)> = settings
            .iter()
            .map(|(variable, value)| (variable.to_string(), value.to_string()))
            .collect();
        let http = address(&mut settings, "HTTP_ADDR");
        let admin = address(&mut settings, "ADMIN_ADDR");
        // The last setting of a name counts, so the caller's settings win over dev.env. And dev.env
        // wins over the environment, so a test never reaches a real provider that your shell names.
        settings.splice(..0, development_settings(&name)?);
        if name == "outbox-relay" {
            settings.insert(0, ("MAINTENANCE".to_owned(), "on".to_owned()));
        }
        if broker_is_cluster() {
            settings.insert(0, ("STREAM_REPLICAS".to_owned(), CLUSTER_SIZE.to_string()));
        }
        choose_relay(&mut settings);
        let log = new_log(&name)?;
        let running = spawn(&program, &settings, &log)?.into();
        Ok(Self {
            name,
            program,
            settings,
            http,
            admin,
            log,
            running,
            pooler: None,
            neighbours: tokio::task::JoinSet::new(),
        })
    }

    /// Starts it again, on the same ports and with the same settings.
    #[doc(hidden)]
    pub async fn restart(&self) -> anyhow::Result<()> {
        *self.running.lock().await = spawn(&self.program, &self.settings, &self.log)?;
        Ok(())
    }

    /// The program's name.
    #[doc(hidden)]
    pub fn name(&self) -> &str {
        &self.name
    }

    /// Starts it again, so that it aborts when it reaches the crash point `point` for the `hit`th
    /// time. A later [`restart`](Self::restart) does not have this crash point.
    #[doc(hidden)]
    pub async fn restart_with_crash_point(&self, point: &str, hit: u32) -> anyhow::Result<()> {
        let mut settings = self.settings.clone();
        settings.push((CRASH_AT.to_owned(), format!("{point}:{hit}")));
        *self.running.lock().await = spawn(&self.program, &settings, &self.log)?;
        Ok(())
    }

    /// Restarts the service without `CRASH_AT`.
    #[doc(hidden)]
    pub async fn restart_without_crash_point(&mut self) -> anyhow::Result<()> {
        self.settings.retain(|(variable, _)| variable != CRASH_AT);
        self.restart().await
    }

    /// The address of the public listener, such as `127.0.0.1:8080`.
    #[doc(hidden)]
    pub fn http_address(&self) -> &str {
        &self.http
    }

    /// The URL of a path of its public listener.
    pub fn url(&self, path: &str) -> String {
        format!("http://{}{path}", self.http)
    }

    /// The URL of a path of its admin listener.
    pub fn admin_url(&self, path: &str) -> String {
        format!("http://{}{path}", self.admin)
    }

    /// Waits until the service is ready and `/health/status` reports no failure either. Fails early
    /// if the process exits.
    #[doc(hidden)]
    pub async fn wait_until_ready(&self, deadline: Duration) -> anyhow::Result<()> {
        let ready = self.poll_until_ready(deadline).await;
        ready.with_context(|| self.log_tail())
    }

    /// Does the same as [`wait_until_ready`](Self::wait_until_ready), for a caller that shows the
    /// log itself.
    pub(crate) async fn poll_until_ready(&self, deadline: Duration) -> anyhow::Result<()> {
        let http = http_client();
        let url = self.admin_url("/health/status");
        let what = format!("{} is ready", self.name);
        let ready = wait_until(deadline, &what, async || {
            let response = http.get(&url).send().await?;
            ensure!(response.status().is_success(), response.text().await?);
            Ok(())
        });
        tokio::select! {
            ready = ready => ready,
            ended = self.wait_for_exit() => Err(anyhow!("{} exited with {}", self.name, ended?)),
        }
    }

    /// Its exit status, if it has exited.
    #[doc(hidden)]
    pub async fn exit_status(&self) -> anyhow::Result<Option<ExitStatus>> {
        Ok(self.running.lock().await.exit_status()?)
    }

    /// Waits for the process to exit.
    #[doc(hidden)]
    pub async fn wait_for_exit(&self) -> anyhow::Result<ExitStatus> {
        loop {
            if let Some(status) = self.exit_status().await? {
                return Ok(status);
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// Kills the process with SIGKILL.
    #[doc(hidden)]
    pub async fn kill(&self) -> anyhow::Result<ExitStatus> {
        self.running
            .lock()
            .await
            .stop(Signal::KILL, KILL_TIMEOUT)
            .await
    }

    /// Sends SIGTERM and waits for the exit.
    #[doc(hidden)]
    pub async fn terminate(&self, deadline: Duration) -> anyhow::Result<ExitStatus> {
        let ended = self.running.lock().await.stop(Signal::TERM, deadline).await;
        ended.with_context(|| self.log_tail())
    }

    /// Its process id.
    #[doc(hidden)]
    pub async fn pid(&self) -> i32 {
        self.running.lock().await.pid().as_raw_nonzero().get()
    }

    /// Sends it any signal.
    #[doc(hidden)]
    pub async fn signal(&self, signal: Signal) -> anyhow::Result<()> {
        Ok(self.running.lock().await.signal(signal)?)
    }

    /// Suspends the process, leaving its connections open.
    #[doc(hidden)]
    pub async fn freeze(&self) -> anyhow::Result<()> {
        self.signal(Signal::STOP).await
    }

    /// Resumes the frozen process.
    #[doc(hidden)]
    pub async fn thaw(&self) -> anyhow::Result<()> {
        self.signal(Signal::CONT).await
    }

    /// Reads the whole log.
    pub fn log(&self) -> String {
        std::fs::read_to_string(&self.log).unwrap_or_default()
    }

    /// The log file's path.
    #[doc(hidden)]
    pub fn log_path(&self) -> &Path {
        &self.log
    }

    /// The log's path and last lines, for error messages.
    #[doc(hidden)]
    pub fn log_tail(&self) -> String {
        format!(
            "{} log tail ({}):\n{}{}",
            self.name,
            self.log.display(),
            tail(&self.log),
            log_filter_note().unwrap_or_default()
        )
    }
}

impl Drop for Service {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
    }
}

/// Returns true if `E2E_RELAY=cdc` asks the tests to use the CDC relay.
pub fn relay_is_cdc() -> bool {
    std::env::var("E2E_RELAY").as_deref() == Ok("cdc")
}

/// Returns true if `E2E_POOLER=transaction` asks the tests to put PgBouncer between each program
/// and its database.
fn uses_pooler() -> bool {
    std::env::var("E2E_POOLER").as_deref() == Ok("transaction")
}

/// Applies defaults: `RELAY=cdc` if `E2E_RELAY=cdc`, and for CDC `REPLICATION_URL` from
/// `DATABASE_URL`.
fn choose_relay(settings: &mut Vec<(String, String)>) {
    // Of two settings with one name, the last one counts.
    let value = |settings: &[(String, String)], variable: &str| {
        settings
            .iter()
            .rfind(|(name, _)| name == variable)
            .map(|(_, value)| value.clone())
    };
    if relay_is_cdc() && value(settings, "RELAY").is_none() {
        settings.push(("RELAY".to_owned(), "cdc".to_owned()));
    }
    let relay = value(settings, "RELAY");
    let given = value(settings, "REPLICATION_URL");
    if let (Some("cdc"), None, Some(url)) =
        (relay.as_deref(), given, value(settings, "DATABASE_URL"))
    {
        settings.push(("REPLICATION_URL".to_owned(), url));
    }
}

/// The address under `variable`, which is set to a free one unless it is set.
fn address(settings: &mut Vec<(String, String)>, variable: &str) -> String {
    if let Some((_, address)) = settings.iter().find(|(name, _)| name == variable) {
        return address.clone();
    }
    let address = format!("127.0.0.1:{}", free_port());
    settings.push((variable.to_owned(), address.clone()));
    address
}

fn spawn(program: &Path, settings: &[(String, String)], log: &Path) -> anyhow::Result<Program> {
    let log = File::options().create(true).append(true).open(log)?;
    let mut command = reaped_command(program, "KILL");
    command
        .envs(settings.iter().cloned())
        .stdout(log.try_clone()?)
        .stderr(log);
    Program::spawn(command).with_context(|| format!("starting {}", program.display()))
}
