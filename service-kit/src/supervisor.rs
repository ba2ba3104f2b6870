//! Task supervision and graceful shutdown.

use std::collections::HashMap;
use std::process::ExitCode;
use std::time::Duration;

use axum::Router;
use outbox_core::SetupError;
use outbox_core::db::DbErrorClass;
use outbox_core::telemetry::Health;
use rustix::process::{Resource, Rlimit, getrlimit, setrlimit};
use tokio::net::TcpListener;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::task::{Id, JoinError, JoinSet};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::config::ProcessArgs;
use crate::db::advice::explain;
use crate::health::{START, STOP};
use crate::http::server::{Limits, serve};
use crate::start::StartError;
use crate::telemetry::metrics::{BUILD_INFO, TASK_UP, handle, upkeep_loop};

/// More than the requests that a service lets work or wait, with the default pool. An unauthenticated
/// client can make each connection hold about 350 kB, because a head and a body of 64 KiB each also take
/// buffers to read them. This many connections then fit into the 512 MiB of the Kubernetes example.
const MAX_API_CONNECTIONS: usize = 1_024;

/// The health component of [`retry_setup`].
const PREPARATION: &str = "preparation of the database";

const RETRY_DELAY: Duration = Duration::from_secs(1);

/// Many containers start with 1,024 open files.
fn raise_file_limit() {
    let limit = getrlimit(Resource::Nofile);
    let raised = Rlimit {
        current: limit.maximum,
        maximum: limit.maximum,
    };
    if let Err(error) = setrlimit(Resource::Nofile, raised) {
        tracing::warn!(%error, files = limit.current, "cannot raise the limit of open files");
    }
}

/// Supervises tasks. If one ends early, the others are stopped and the process fails.
#[derive(Debug)]
pub struct Supervisor {
    tasks: JoinSet<()>,
    names: HashMap<Id, &'static str>,
    /// Cancelled by the first signal.
    signal: CancellationToken,
    shutdown: CancellationToken,
    writes: TaskTracker,
    health: Health,
    drain: Duration,
    grace: Duration,
}

impl Supervisor {
    /// A process without tasks yet.
    pub fn new(config: &ProcessArgs) -> Self {
        let mut process = Self {
            tasks: JoinSet::new(),
            names: HashMap::new(),
            signal: CancellationToken::new(),
            shutdown: CancellationToken::new(),
            writes: TaskTracker::new(),
            health: Health::default(),
            drain: Duration::ZERO,
            grace: config.shutdown_grace,
        };
        process.health.fail(START, "still starting");
        raise_file_limit();
        // Listen from now on, so that no signal is lost during the start.
        let received = stop_signal();
        let signal = process.signal.clone();
        tokio::spawn(async move {
            received.await;
            signal.cancel();
        });
        // This installs the recorder, which must exist before the first metric is counted.
        process.supervise_loop("metrics", upkeep_loop(handle()));
        process
    }

    /// Logs which release has started, and exports that as a metric.
    pub fn announce(&self, program: &'static str, version: &'static str) {
        tracing::info!(program, version, "the process starts");
        metrics::gauge!(BUILD_INFO, "program" => program, "version" => version).set(1.0);
    }

    /// Cancelled when the process is to stop.
    pub fn shutdown(&self) -> CancellationToken {
        self.shutdown.clone()
    }

    /// Detached writes, which the shutdown waits for.
    pub fn writes(&self) -> TaskTracker {
        self.writes.clone()
    }

    /// The reasons why the process is not ready.
    pub fn health(&self) -> Health {
        self.health.clone()
    }

    /// Starts a task that must not end before the shutdown.
    pub fn supervise(
        &mut self,
        name: &'static str,
        task: impl Future<Output = ()> + Send + 'static,
    ) {
        let handle = self.tasks.spawn(task);
        self.names.insert(handle.id(), name);
        metrics::gauge!(TASK_UP, "task" => name).set(1.0);
    }

    /// Starts a loop that the shutdown cancels.
    pub fn supervise_loop(
        &mut self,
        name: &'static str,
        work: impl Future<Output = ()> + Send + 'static,
    ) {
        let shutdown = self.shutdown();
        self.supervise(
            name,
            async move { _ = shutdown.run_until_cancelled(work).await },
        );
    }

    /// Serves `router` until the shutdown, then lets open requests finish for half the grace
    /// period. The shutdown begins `drain` after the signal, so that a load balancer sees red
    /// readiness while connections are still accepted. A connection without a request is closed
    /// after `idle`.
    pub fn serve(
        &mut self,
        name: &'static str,
        listener: TcpListener,
        router: Router,
        drain: Duration,
        idle: Duration,
    ) {
        self.drain = self.drain.max(drain);
        let limits = Limits {
            head: idle,
            finish: self.grace / 2,
            connections: MAX_API_CONNECTIONS,
            ..Limits::default()
        };
        self.supervise(name, serve(listener, router, limits, self.shutdown()));
    }

    /// Serves the admin routes, also during the shutdown.
    pub fn serve_admin(&self, listener: TcpListener, router: Router) {
        tokio::spawn(serve(
            listener,
            router,
            Limits::default(),
            CancellationToken::new(),
        ));
        metrics::gauge!(TASK_UP, "task" => "admin").set(1.0);
    }

    /// Waits for SIGTERM or SIGINT: for the time before [`Supervisor::run`].
    pub async fn stopped(&self) {
        self.signal.cancelled().await;
    }

    /// Runs until SIGTERM, SIGINT or the end of a task. Then it drains (a second signal skips that)
    /// and stops within the grace period.
    pub async fn run(mut self) -> ExitCode {
        self.health.recover(START);
        let drained = async {
            self.signal.cancelled().await;
            tracing::info!(
                drain_seconds = self.drain.as_secs_f64(),
                "the process stops"
            );
            self.health.fail(STOP, "stopping");
            let _ = tokio::time::timeout(self.drain, stop_signal()).await;
        };
        let code = tokio::select! {
            () = drained => ExitCode::SUCCESS,
            Some(ended) = self.tasks.join_next_with_id() => {
                self.report(ended);
                self.health.fail(STOP, "stopping");
                ExitCode::FAILURE
            }
        };
        self.shutdown.cancel();
        self.writes.close();
        let join_tasks = async {
            while let Some(ended) = self.tasks.join_next().await {
                if let Err(error) = ended {
                    tracing::error!(%error, "a task panicked during the shutdown");
                }
            }
            self.writes.wait().await;
        };
        // The rest of the grace period is a reserve for the end of the process itself.
        if tokio::time::timeout(self.grace.mul_f64(0.9), join_tasks)
            .await
            .is_err()
        {
            tracing::warn!(
                grace_seconds = self.grace.as_secs_f64(),
                "the grace period is over; the process ends"
            );
        }
        code
    }

    fn report(&self, ended: Result<(Id, ()), JoinError>) {
        let (id, how) = match ended {
            Ok((id, ())) => (id, "ended".to_owned()),
            Err(error) => (error.id(), error.to_string()),
        };
        let task = self.names.get(&id).copied().unwrap_or("unnamed");
        tracing::error!(task, how, "a task ended unexpectedly; the process stops");
        self.health.fail(task, how);
        metrics::gauge!(TASK_UP, "task" => task).set(0.0);
    }
}

/// Retries `setup` unless the database is unsupported. Returns `None` after a stop signal.
pub async fn retry_setup<T, F>(
    process: &Supervisor,
    setup: impl Fn() -> F,
) -> Result<Option<T>, StartError>
where
    F: Future<Output = Result<T, SetupError>>,
{
    let retry = async {
        loop {
            match setup().await {
                Ok(value) => {
                    process.health.recover(PREPARATION);
                    return Ok(Some(value));
                }
                Err(SetupError::Unsupported(reason)) => {
                    return Err(StartError::setting("DATABASE_URL", reason));
                }
                Err(SetupError::Config(error)) => return Err(error.into()),
                Err(error) => {
                    let class = DbErrorClass::of(&error);
                    process
                        .health
                        .report_failure(PREPARATION, explain(&error), class);
                    tokio::time::sleep(RETRY_DELAY).await
                }
            }
        }
    };
    tokio::select! {
        result = retry => result,
        () = process.stopped() => Ok(None),
    }
}

/// Registers for SIGTERM and SIGINT before the first poll.
pub fn stop_signal() -> impl Future<Output = ()> {
    let [terminate, interrupt] = [SignalKind::terminate(), SignalKind::interrupt()].map(signal);
    let wait = async |signal: std::io::Result<Signal>| match signal {
        Ok(mut signal) => _ = signal.recv().await,
        Err(error) => {
            tracing::error!(%error, "the process cannot handle signals; they may kill it at once");
            std::future::pending().await
        }
    };
    async move {
        tokio::select! {
            () = wait(terminate) => {}
            () = wait(interrupt) => {}
        }
    }
}
