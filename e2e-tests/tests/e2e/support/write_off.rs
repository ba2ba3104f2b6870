//! Runs `payment-service write-off` as docs/rare/refunds.md says.

use e2e_tests::Pair;
use test_support::outboxctl::{CtlOutput, capture};
use test_support::processes::run_to_end;
use uuid::Uuid;

use super::monitoring::read;

/// Which of the page's two commands to run.
#[derive(Clone, Copy)]
pub enum Mode {
    DryRun,
    Yes,
}

/// Runs the page's command for compose, without a gateway and with addresses on which nobody can
/// listen.
pub async fn run_write_off(database_url: &str, payment: Uuid, mode: Mode) -> CtlOutput {
    let page = read("docs/rare/refunds.md");
    let in_container = "docker compose exec payment-service payment-service ";
    let lines: Vec<&str> = page
        .lines()
        .filter_map(|line| line.trim().strip_prefix(in_container))
        .filter(|arguments| arguments.starts_with("write-off"))
        .collect();
    let [dry_run, with_yes] = lines.try_into().expect("the page has two commands");
    let arguments = match mode {
        Mode::DryRun => dry_run,
        Mode::Yes => with_yes,
    };
    let arguments = arguments.replace("\"$PAYMENT_ID\"", &payment.to_string());

    let arguments: Vec<&str> = arguments.split(' ').collect();
    let settings = [
        ("DATABASE_URL", database_url),
        ("HTTP_ADDR", "192.0.2.1:8080"),
        ("ADMIN_ADDR", "192.0.2.1:9080"),
    ];
    capture(run_to_end("payment-service", &arguments, &settings).await)
}

/// Writes off a payment that `outboxctl status` reports.
pub async fn write_off(pair: &Pair, payment: Uuid) {
    let output = run_write_off(&pair.payments_url, payment, Mode::Yes).await;
    assert!(output.out.contains("is now written off"), "{output:?}");
}
