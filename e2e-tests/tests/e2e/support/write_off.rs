//! Runs `payment-service write-off` as the runbook says.

use e2e_tests::Pair;
use test_support::outboxctl::{CtlOutput, capture};
use test_support::{program, workspace};
use tokio::process::Command;
use tokio::time::timeout;
use uuid::Uuid;

use super::WAIT_TIMEOUT;

/// Which of the runbook's two commands to run.
#[derive(Clone, Copy)]
pub enum Mode {
    DryRun,
    Yes,
}

/// Runs the runbook's command for compose, without a gateway and with addresses on which nobody can
/// listen.
pub async fn run_write_off(database_url: &str, payment: Uuid, mode: Mode) -> CtlOutput {
    let runbook = std::fs::read_to_string(workspace().join("docs/runbook.md")).unwrap();
    let in_container = "docker compose exec payment-service payment-service ";
    let lines: Vec<&str> = runbook
        .lines()
        .filter_map(|line| line.trim().strip_prefix(in_container))
        .filter(|arguments| arguments.starts_with("write-off"))
        .collect();
    let [dry_run, with_yes] = lines.try_into().expect("the runbook has two commands");
    let arguments = match mode {
        Mode::DryRun => dry_run,
        Mode::Yes => with_yes,
    };
    let arguments = arguments.replace("\"$PAYMENT_ID\"", &payment.to_string());

    let mut command = Command::new(program("payment-service").await.unwrap());
    command
        .args(arguments.split(' '))
        .env_clear()
        .env("DATABASE_URL", database_url)
        .env("HTTP_ADDR", "192.0.2.1:8080")
        .env("ADMIN_ADDR", "192.0.2.1:9080")
        .kill_on_drop(true);
    let output = timeout(WAIT_TIMEOUT, command.output()).await;
    capture(output.unwrap().unwrap())
}

/// Writes off a payment that `outboxctl status` reports.
pub async fn write_off(pair: &Pair, payment: Uuid) {
    let output = run_write_off(&pair.payments_url, payment, Mode::Yes).await;
    assert!(output.out.contains("is now written off"), "{output:?}");
}
