//! Runs one program on its own, and checks how the program starts and ends.

use std::process::Output;
use std::time::{Duration, Instant};

use rustix::process::Signal;
use tokio::process::Command;

use crate::requests::{Response, send, try_send};
use crate::things::WAIT_TIMEOUT;
use crate::{Service, eventually, free_port, http_client, new_database_of, program};

/// A `DATABASE_URL` at which nothing listens. The password must appear in no output.
pub const UNREACHABLE_DATABASE: (&str, &str) = (
    "DATABASE_URL",
    "postgres://stranger:secret@127.0.0.1:1/nothing",
);

/// Runs a program to completion with only these settings.
pub async fn run_to_end(name: &str, arguments: &[&str], settings: &[(&str, &str)]) -> Output {
    let mut command = Command::new(program(name).await.expect("the programs build"));
    command
        .args(arguments)
        .env_clear()
        .envs(settings.iter().copied())
        .kill_on_drop(true);
    let output = tokio::time::timeout(WAIT_TIMEOUT, command.output()).await;
    output
        .unwrap_or_else(|_| panic!("{name} does not end with {settings:?}"))
        .expect("it can be started")
}

/// Runs a program that is to refuse these settings, and returns its only line.
pub async fn startup_error(name: &str, settings: &[(&str, &str)]) -> String {
    let output = run_to_end(name, &[], settings).await;
    let stdout = text(&output.stdout);
    let error = text(&output.stderr);
    assert_eq!(
        output.status.code(),
        Some(2),
        "{name} {settings:?}: {stdout}{error}"
    );
    assert_eq!(
        (stdout.as_str(), error.lines().count()),
        ("", 1),
        "{name} {settings:?}: {stdout}{error}"
    );
    for word in ["panicked", "secret", "Error {", "src/", "RUST_BACKTRACE"] {
        assert!(!error.contains(word), "{name} {settings:?}: {error}");
    }
    error
}

/// Returns the output of a program as text.
pub fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("programs write UTF-8")
}

/// Starts a service on a new database, and also returns that database's URL.
pub async fn start_without_broker(name: &str, more: &[(&str, &str)]) -> (Service, String) {
    let database = new_database_of(name).await.expect("there is a database");
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let mut settings = vec![("DATABASE_URL", database.as_str()), ("NATS_URL", &broker)];
    settings.extend(more);
    let service = Service::start(name, &settings)
        .await
        .expect("the service starts");
    await_listening(&service).await;
    await_admin(&service, "/health/status", |status| {
        status.json()["reasons"]["reconciliation of the outbox"] != "not checked yet"
    })
    .await;
    (service, database)
}

/// Waits until startup completes and `/` returns 404.
pub async fn await_listening(service: &Service) {
    let http = http_client();
    let url = service.url("/");
    eventually(WAIT_TIMEOUT, "the service responds", async || {
        match http.get(&url).send().await {
            Ok(response) if response.status() == 404 => Ok(()),
            other => Err(other.map(|response| response.status())),
        }
    })
    .await;
}

/// Waits until `/health/status` reports a failure of the component `part`. The service may still be
/// ready, because it takes requests without its broker, for example.
pub async fn await_unhealthy(service: &Service, part: &str) {
    await_admin(service, "/health/status", |health| {
        let reason = &health.json()["reasons"][part];
        health.status == 503 && reason.as_str().is_some_and(|reason| !reason.is_empty())
    })
    .await;
    assert_eq!(get_admin(service, "/health/live").await.status, 200);
}

/// The service ends with exit code 2, and its error message names the setting and the reason.
pub async fn assert_startup_error(service: &Service, reason: &str) {
    let ended = tokio::time::timeout(WAIT_TIMEOUT, service.wait_for_exit())
        .await
        .expect("it ends")
        .unwrap();
    let log = service.log();
    // On a slow disk, lines from the log's queue can follow the message.
    let prefix = format!("{}: DATABASE_URL: ", service.name());
    let message = log.lines().find(|line| line.starts_with(&prefix));
    assert_eq!(ended.code(), Some(2), "{}", service.log_tail());
    assert!(
        message.is_some_and(|message| message.contains(reason)),
        "{}",
        service.log_tail()
    );
}

/// Far less than the grace period, which a process that ignores the signal would use up.
pub const FAST_EXIT_TIMEOUT: Duration = Duration::from_secs(4);

/// Sends a signal, and returns how long the service takes to exit. Asserts exit code 0.
pub async fn time_to_exit(service: &Service, signal: Signal) -> Duration {
    let started = Instant::now();
    service.signal(signal).await.unwrap();
    let status = tokio::time::timeout(WAIT_TIMEOUT, service.wait_for_exit()).await;
    let status = status
        .unwrap_or_else(|_| panic!("it does not end\n{}", service.log_tail()))
        .unwrap();
    assert_eq!(status.code(), Some(0), "{}", service.log_tail());
    started.elapsed()
}

/// Gets a page of the admin port.
pub async fn get_admin(service: &Service, path: &str) -> Response {
    send(http_client().get(service.admin_url(path))).await
}

/// Polls a page of the admin port, which need not listen yet, until the response `fits`.
pub async fn await_admin(
    service: &Service,
    path: &str,
    fits: impl Fn(&Response) -> bool,
) -> Response {
    eventually(WAIT_TIMEOUT, path, async || {
        match try_send(http_client().get(service.admin_url(path))).await {
            Ok(response) if fits(&response) => Ok(response),
            other => Err(other),
        }
    })
    .await
}

/// Waits until `/health/ready` has this status, and a body with this text.
pub async fn await_readiness(service: &Service, status: u16, text: &str) {
    let fits = |ready: &Response| ready.status == status && ready.body.contains(text);
    await_admin(service, "/health/ready", fits).await;
}

/// Waits until `/health/status` fails with a reason that contains `text`.
pub async fn await_reason(service: &Service, text: &str) {
    let fits = |health: &Response| health.status == 503 && health.body.contains(text);
    await_admin(service, "/health/status", fits).await;
}

/// Waits until `/metrics` has this line.
pub async fn await_metric(service: &Service, line: &str) {
    let fits = |page: &Response| page.body.lines().any(|it| it == line);
    await_admin(service, "/metrics", fits).await;
}

/// Waits until a line of the log contains all `parts`, and returns that line.
pub async fn await_log_line(service: &Service, parts: &[&str]) -> String {
    eventually(WAIT_TIMEOUT, &format!("{parts:?} is logged"), async || {
        let has_all = |line: &&str| parts.iter().all(|part| line.contains(part));
        let line = service.log().lines().find(has_all).map(str::to_owned);
        line.ok_or_else(|| service.log_tail())
    })
    .await
}
