//! `cargo dev leak`: the usual mistakes beside the pair, each under the fault that exposes it.

use std::process::ExitCode;

use anstyle::Style;
use anyhow::ensure;
use clap::Parser;
use mistakes::{Comparison, Mistake, Tally, compare};

use test_support::screen::{BOLD, CYAN, DIM, GREEN, PLAIN, RED, exit_code, print_line, step};

/// Watch the usual mistakes lose and double events, beside the pair
#[derive(Parser)]
#[command(bin_name = "cargo dev leak")]
struct Arguments {
    /// One alone is shown order by order [default: all]
    mistakes: Vec<Mistake>,
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(leak(&Arguments::parse().mistakes).await)
}

/// Compares these mistakes with the pair, or all of them. Shows one alone order by order.
async fn leak(mistakes: &[Mistake]) -> anyhow::Result<()> {
    let mistakes = if mistakes.is_empty() { Mistake::all() } else { mistakes };
    let title = match mistakes {
        [mistake] => format!("{} beside the pair", mistake.name()),
        mistakes => format!("{} mistakes beside the pair", mistakes.len()),
    };
    let comparisons = step(&title, compare(mistakes)).await?;
    match &comparisons[..] {
        [comparison] => show_orders(comparison),
        comparisons => show_table(comparisons),
    }
    ensure!(comparisons.iter().all(|comparison| comparison.pair.leaks().is_empty()), "the pair leaks too");
    Ok(())
}

fn show_table(comparisons: &[Comparison]) {
    print_line!("\n{BOLD}{:<26}{:<28}the pair{PLAIN}", "mistake", "with the mistake");
    for Comparison { mistake, leaking, pair } in comparisons {
        let (red, green) = (color(leaking), color(pair));
        print_line!("{CYAN}{:<26}{PLAIN}{red}{leaking:<28}{PLAIN}{green}{pair}{PLAIN}", mistake.name());
    }
    print_line!("\n{DIM}One of them, order by order:{PLAIN} cargo dev leak {}", comparisons[0].mistake.name());
    print_line!("{DIM}Why each one looks right, and what prevents it:{PLAIN} docs/mistakes.md");
}

fn show_orders(Comparison { mistake, leaking, pair }: &Comparison) {
    print_line!("\n{BOLD}{}{PLAIN}\n{}", mistake.title(), mistake.fault_title());
    for (title, tally) in [("With the mistake", leaking), ("The pair", pair)] {
        print_line!("\n{BOLD}{title}:{PLAIN} {}{tally}{PLAIN}", color(tally));
        print_line!("{DIM}  {:<12}{:<24}charged{PLAIN}", "", "committed");
        for row in &tally.rows {
            let line = format!("  {:<12}{:<24}{}", row.subject, row.expected, row.happened);
            match row.leak {
                Some(leak) => print_line!("{line:<64} {RED}{}{PLAIN}", leak.name()),
                None => print_line!("{line}"),
            }
        }
    }
    print_line!("\n{DIM}The mistake:{PLAIN} {}", mistake.file());
    print_line!("{DIM}Why it looks right, and what prevents it:{PLAIN} docs/mistakes.md#{}", mistake.name());
}

fn color(tally: &Tally) -> Style {
    if tally.leaks().is_empty() { GREEN } else { RED }
}
