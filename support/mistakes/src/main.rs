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
    let comparisons = step(&title, async { anyhow::Ok(compare(mistakes).await) }).await?;
    match &comparisons[..] {
        [comparison] => show_orders(comparison),
        comparisons => show_table(comparisons),
    }
    let mut unfinished = 0;
    for comparison in &comparisons {
        for (shop, result) in runs(comparison) {
            if let Err(error) = result {
                unfinished += 1;
                let name = comparison.mistake.name();
                print_line!(
                    "{DIM}{name}, {}, has not finished:{PLAIN} {error:#}",
                    shop.to_lowercase()
                );
            }
        }
    }
    let mut finished = comparisons.iter().flat_map(|it| &it.with_outbox_core);
    ensure!(
        finished.all(|report| report.anomalies().is_empty()),
        "the shop built on outbox-core has anomalies too"
    );
    ensure!(
        unfinished == 0,
        "{unfinished} of {} runs are not judged. If the machine is overloaded, name their mistakes one by one",
        2 * comparisons.len()
    );
    Ok(())
}

fn runs(comparison: &Comparison) -> [(&'static str, &anyhow::Result<Report>); 2] {
    [
        ("With the mistake", &comparison.with_mistake),
        ("With outbox-core", &comparison.with_outbox_core),
    ]
}

fn show_table(comparisons: &[Comparison]) {
    print_line!(
        "\n{BOLD}{:<26}{:<28}with outbox-core{PLAIN}",
        "mistake",
        "with the mistake"
    );
    for comparison in comparisons {
        let [(left_style, left), (right_style, right)] =
            runs(comparison).map(|(_, result)| verdict(result));
        print_line!(
            "{CYAN}{:<26}{PLAIN}{left_style}{left:<28}{PLAIN}{right_style}{right}{PLAIN}",
            comparison.mistake.name()
        );
    }
    print_line!(
        "\n{DIM}One of them, order by order:{PLAIN} cargo dev mistakes {}",
        comparisons[0].mistake.name()
    );
    print_line!("{DIM}Why each one looks right, and what prevents it:{PLAIN} docs/tour.md");
}

fn show_orders(comparison: &Comparison) {
    let mistake = comparison.mistake;
    print_line!(
        "\n{BOLD}{}{PLAIN}\n{}",
        mistake.title(),
        mistake.fault_title()
    );
    for (title, result) in runs(comparison) {
        let (style, verdict) = verdict(result);
        print_line!("\n{BOLD}{title}:{PLAIN} {style}{verdict}{PLAIN}");
        let Ok(report) = result else { continue };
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

fn verdict(result: &anyhow::Result<Report>) -> (Style, String) {
    match result {
        Ok(report) if report.anomalies().is_empty() => (GREEN, report.to_string()),
        Ok(report) => (RED, report.to_string()),
        Err(_) => (DIM, "not finished".to_owned()),
    }
}
