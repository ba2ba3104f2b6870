//! `cargo dev chaos`: a long run of the nemesis.

use std::time::Duration;

use anyhow::ensure;
use e2e_tests::run_nemesis;
use test_support::terminal::{GREEN, PLAIN, RED, print_line};

/// The command line of `cargo dev chaos`.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Seed of all random choices [default: a new one]
    #[arg(long)]
    seed: Option<u64>,
    /// How long to run, such as 30s or 10m
    #[arg(long = "for", value_name = "TIME", default_value = "1m", value_parser = service_kit::config::duration)]
    length: Duration,
}

/// Runs the nemesis and prints its report. Fails if a guarantee was violated.
pub async fn run(Options { seed, length }: Options) -> anyhow::Result<()> {
    // Short enough to retype.
    let seed = seed.unwrap_or_else(|| fastrand::u64(..1_000_000));
    let report = run_nemesis(seed, length).await?;
    let (color, mark) = if report.findings.is_empty() {
        (GREEN, '✓')
    } else {
        (RED, '✗')
    };
    print_line!("\n{report}\n\n{color}{mark} nemesis of seed {seed}{PLAIN}");
    ensure!(report.findings.is_empty(), "a guarantee was violated");
    Ok(())
}
