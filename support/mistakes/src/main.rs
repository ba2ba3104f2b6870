//! `cargo dev mistakes`: runs the mistakes and prints their anomalies.

use std::process::ExitCode;

use anstyle::Style;
use anyhow::ensure;
use clap::Parser;
use mistakes::{Comparison, Mistake, Report, compare};
use test_support::terminal::{BOLD, CYAN, DIM, GREEN, PLAIN, RED, exit_code, print_line, step};

/// Run common mistakes under faults, and compare them with outbox-core
#[derive(Parser)]
#[command(bin_name = "cargo dev mistakes")]
struct Arguments {
    /// A single mistake is shown order by order [default: all]
    mistakes: Vec<Mistake>,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(run(&Arguments::parse().mistakes).await)
}

async fn run(mistakes: &[Mistake]) -> anyhow::Result<()> {
    let mistakes = if mistakes.is_empty() {
        Mistake::all()
    } else {
        mistakes
    };
    let title = match mistakes {
        [mistake] => format!("{} versus outbox-core", mistake.name()),
        mistakes => format!("{} mistakes versus outbox-core", mistakes.len()),
    };
    let comparisons = step(&title, compare(mistakes)).await?;
    match &comparisons[..] {
        [comparison] => show_orders(comparison),
        comparisons => show_table(comparisons),
    }
    ensure!(
        comparisons
            .iter()
            .all(|comparison| comparison.with_outbox_core.anomalies().is_empty()),
        "the shop built on outbox-core has anomalies too"
    );
    Ok(())
}

fn show_table(comparisons: &[Comparison]) {
    print_line!(
        "\n{BOLD}{:<26}{:<28}with outbox-core{PLAIN}",
        "mistake",
        "with the mistake"
    );
    for Comparison {
        mistake,
        with_mistake,
        with_outbox_core,
    } in comparisons
    {
        let red = color(with_mistake);
        let green = color(with_outbox_core);
        print_line!(
            "{CYAN}{:<26}{PLAIN}{red}{with_mistake:<28}{PLAIN}{green}{with_outbox_core}{PLAIN}",
            mistake.name()
        );
    }
    print_line!(
        "\n{DIM}One of them, order by order:{PLAIN} cargo dev mistakes {}",
        comparisons[0].mistake.name()
    );
    print_line!("{DIM}Why each one looks right, and what prevents it:{PLAIN} docs/tour.md");
}

fn show_orders(
    Comparison {
        mistake,
        with_mistake,
        with_outbox_core,
    }: &Comparison,
) {
    print_line!(
        "\n{BOLD}{}{PLAIN}\n{}",
        mistake.title(),
        mistake.fault_title()
    );
    for (title, report) in [
        ("With the mistake", with_mistake),
        ("With outbox-core", with_outbox_core),
    ] {
        print_line!("\n{BOLD}{title}:{PLAIN} {}{report}{PLAIN}", color(report));
        print_line!("{DIM}  {:<12}{:<24}charged{PLAIN}", "", "committed");
        for row in &report.rows {
            let line = format!("  {:<12}{:<24}{}", row.subject, row.expected, row.actual);
            match row.anomaly {
                Some(anomaly) => print_line!("{line:<64} {RED}{}{PLAIN}", anomaly.name()),
                None => print_line!("{line}"),
            }
        }
    }
    print_line!("\n{DIM}The mistake:{PLAIN} {}", mistake.file());
    print_line!(
        "{DIM}Why it looks right, and what prevents it:{PLAIN} docs/tour.md#{}",
        mistake.name()
    );
}

fn color(report: &Report) -> Style {
    if report.anomalies().is_empty() {
        GREEN
    } else {
        RED
    }
}
