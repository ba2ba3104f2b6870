//! Programs whose output has no reader, a reader that hangs, or a full disk.

use std::fs::File;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use service_kit::telemetry::metrics;
use test_support::requests::send;
use test_support::things::WAIT_TIMEOUT;
use test_support::{
    TEMPLATE, eventually, free_port, http_client, isolated_command, new_database, program,
};
use tokio::process::{Child, Command};

use crate::{PROGRAMS, new_parcel_path, put_parcel};

/// The default of the setting of this name.
const SHUTDOWN_GRACE: Duration = Duration::from_secs(10);

fn closed_pipe() -> Stdio {
    std::io::pipe().unwrap().1.into()
}

fn full_disk() -> Stdio {
    let device = File::options().write(true).open("/dev/full");
    device.unwrap().into()
}

/// The outputs on which every write fails. macOS has no `/dev/full`.
fn broken_outputs() -> Vec<fn() -> Stdio> {
    if cfg!(target_os = "linux") {
        vec![closed_pipe, full_disk]
    } else {
        vec![closed_pipe]
    }
}

/// A service with an output of the test's choice.
pub struct LoggingService {
    child: Child,
    pub http: String,
    admin: String,
}

impl LoggingService {
    async fn start(output: impl Into<Stdio>) -> Self {
        Self::start_program(TEMPLATE, &[("RUST_LOG", "trace")], output).await
    }

    pub async fn start_program(
        name: &str,
        settings: &[(&str, &str)],
        output: impl Into<Stdio>,
    ) -> Self {
        let database = new_database("loud").await.unwrap();
        let address = || format!("127.0.0.1:{}", free_port());
        let http = address();
        let admin = address();
        let mut command = Command::from(isolated_command(program(name).await.unwrap()));
        command
            .env("DATABASE_URL", database)
            .env("NATS_URL", "nats://127.0.0.1:1")
            .envs(settings.iter().copied());
        command.env("HTTP_ADDR", &http).env("ADMIN_ADDR", &admin);
        let child = command.stderr(output).kill_on_drop(true).spawn().unwrap();
        let service = Self {
            child,
            http: format!("http://{http}"),
            admin: format!("http://{admin}/metrics"),
        };
        let ready_url = format!("http://{admin}/health/ready");
        eventually(WAIT_TIMEOUT, "the service takes requests", async || {
            let response = http_client().get(&ready_url).send().await?;
            response.error_for_status()
        })
        .await;
        service
    }

    /// Sends requests until log lines are dropped. Each read logs its statement, so 10,000 overflow
    /// the queue at any speed.
    async fn await_dropped_lines(&self) {
        let http = http_client();
        for _ in 0..100 {
            let put = send(put_parcel(&http, &self.http)).await;
            // A blocked log would give no response at all.
            assert!([201, 503].contains(&put.status), "{put:?}");
            for _ in 0..100 {
                assert_eq!(
                    send(http.get(format!("{}{}", self.http, new_parcel_path())))
                        .await
                        .status,
                    404
                );
            }
            let page = send(http.get(&self.admin)).await.body;
            let count = page
                .lines()
                .find_map(|line| line.strip_prefix(metrics::LOG_DROPPED));
            if count.is_some_and(|count| count.trim() != "0") {
                return;
            }
        }
        panic!("no dropped line was counted");
    }

    async fn stops(mut self) {
        let pid = Pid::from_raw(self.child.id().unwrap() as i32).unwrap();
        kill_process(pid, Signal::TERM).unwrap();
        let status = tokio::time::timeout(SHUTDOWN_GRACE, self.child.wait())
            .await
            .expect("SIGTERM is obeyed")
            .unwrap();
        assert_eq!(status.code(), Some(0));
    }
}

#[tokio::test]
#[ignore = "long drill: large volumes"]
async fn an_unread_log_delays_no_request_and_no_shutdown() {
    let mut service = LoggingService::start(Stdio::piped()).await;
    let _unread = service.child.stderr.take();
    service.await_dropped_lines().await;
    service.stops().await;
}

#[tokio::test]
async fn a_log_without_a_reader_or_without_space_ends_no_service() {
    for output in broken_outputs() {
        let service = LoggingService::start(output()).await;
        service.await_dropped_lines().await;
        service.stops().await;
    }
}

/// Runs a command whose output is a full disk, or a pipe without a reader.
async fn run(name: &str, arguments: &[&str], output: impl Fn() -> Stdio) -> ExitStatus {
    let mut command = Command::new(program(name).await.unwrap());
    command
        .args(arguments)
        .env_clear()
        .stdout(output())
        .stderr(output())
        .kill_on_drop(true);
    tokio::time::timeout(WAIT_TIMEOUT, command.status())
        .await
        .expect("the command ends")
        .unwrap()
}

#[tokio::test]
async fn the_exit_code_of_a_command_does_not_depend_on_its_output() {
    let database = ["--database-url", "postgres://127.0.0.1:1/none"];
    for output in broken_outputs() {
        for name in PROGRAMS {
            assert_eq!(
                run(name, &["--help"], output).await.code(),
                Some(0),
                "{name}"
            );
            assert_eq!(
                run(name, &["--no-such-flag"], output).await.code(),
                Some(2),
                "{name}"
            );
            let health = [&database[..], &["--admin-addr", "127.0.0.1:1", "health"]].concat();
            assert_eq!(run(name, &health, output).await.code(), Some(1), "{name}");
        }
    }
    assert_eq!(
        run("outboxctl", &["completions", "bash"], closed_pipe)
            .await
            .code(),
        Some(0),
        "as with head"
    );
    for output in broken_outputs() {
        let dev = Command::new(program("demo").await.unwrap())
            .args(["sqlx", "--check"])
            .env("E2E_SERVERS", "given")
            .stderr(output())
            .status();
        assert_eq!(
            dev.await.unwrap().code(),
            Some(1),
            "dev finds no server, and cannot say so"
        );
    }
}
