//! `cargo dev bench`: how fast it is, beside the limit of what it stands on, in the same run.

mod against;
mod cdc;
mod consumer;
mod http;
mod pair;
mod plots;
mod relay;

use std::path::{Path, PathBuf};
use std::process::ExitCode;
use std::time::Duration;

use anyhow::ensure;
use clap::{Parser, ValueEnum};
use serde::{Deserialize, Serialize};
use test_support::{Nats, Postgres};
use test_support::{cargo, workspace};
use uuid::Uuid;

use test_support::screen::{BOLD, DIM, GREEN, PLAIN, YELLOW, exit_code, print_line, step, step_of};

/// Measure the speed and the physical limit, in a release build
#[derive(Debug, Parser)]
#[command(bin_name = "cargo dev bench")]
struct Options {
    /// What to measure [default: everything]
    parts: Vec<Part>,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Every ratio within 5 minutes, less exact
    #[arg(long)]
    quick: bool,
    /// Only see that each part works, in this build
    #[arg(long, conflicts_with_all = ["quick", "against"])]
    smoke: bool,
    /// Build this git revision aside, and measure both in turn
    #[arg(long, value_name = "REVISION")]
    against: Option<String>,
    /// Draw how cost grows with the load, as SVG files in this folder
    #[arg(long, value_name = "FOLDER", conflicts_with_all = ["parts", "json", "quick", "smoke", "against"])]
    plot: Option<PathBuf>,
    /// Divide the documented amounts by this
    #[arg(long, default_value_t = 1, value_parser = clap::value_parser!(u64).range(1..))]
    smaller: u64,
    /// Orders a second for the part `latency`
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
}

impl Options {
    fn parts(&self) -> Vec<Part> {
        if self.parts.is_empty() { Part::value_variants().to_vec() } else { self.parts.clone() }
    }

    /// By how much the documented amounts are divided.
    fn smaller(&self) -> u64 {
        match self {
            Self { smoke: true, .. } => 1_000,
            Self { quick: true, .. } => 15,
            _ => self.smaller,
        }
    }
}

/// What is measured. The texts are short so that `--help` fits into 80 columns.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
#[value(rename_all = "snake_case")]
enum Part {
    /// POST /orders, beside two inserts over SQL
    Http,
    /// The same while an embedded relay publishes
    HttpWithRelay,
    /// A relay drains the outbox, beside a publisher
    Relay,
    /// The same with many published events kept
    RelayRetained,
    /// The same while an old transaction stays open
    RelayOldSnapshot,
    /// The first and the last tenth of a drain
    RelayClaims,
    /// Two relays, beside one
    #[value(name = "relays_2")]
    Relays2,
    /// Four relays, beside one
    #[value(name = "relays_4")]
    Relays4,
    /// A relay that reads the log, beside polling
    Cdc,
    /// Inbox and payment, beside a plain consumer
    Consumer,
    /// Order to paid, everything on this machine
    Loop,
    /// Commit to consumer, and POST to paid
    Latency,
    /// A night's backlog, released at once
    Backlog,
    /// What it costs when nothing happens
    Idle,
}

impl Part {
    fn name(self) -> String {
        self.to_possible_value().map(|value| value.get_name().to_owned()).unwrap_or_default()
    }
}

/// One figure.
#[derive(Debug, Serialize, Deserialize)]
struct Row {
    part: String,
    metric: String,
    value: f64,
    unit: String,
    limit: Option<f64>,
    ratio: Option<f64>,
    target: String,
    met: bool,
}

/// Where it is measured, and how much of it.
struct Bench {
    postgres: Postgres,
    /// Everything is this many times smaller than it is meant to be.
    smaller: u64,
    /// Orders a second in the part `latency`.
    rate: u64,
    /// How long a load lasts.
    load_for: Duration,
    /// Both sides of a comparison are measured so often.
    rounds: u32,
    part: String,
    rows: Vec<Row>,
}

impl Bench {
    /// A figure that is measured by its part of a limit.
    fn against(&mut self, metric: &str, unit: &'static str, value: f64, limit: f64, least: f64) {
        let ratio = value / limit;
        self.row(metric, unit, value, Some((limit, ratio)), format!("≥ {least} of the limit"), ratio >= least);
    }

    /// A figure that must reach a number.
    fn at_least(&mut self, metric: &str, unit: &'static str, value: f64, least: f64) {
        self.row(metric, unit, value, None, format!("≥ {least}"), value >= least);
    }

    /// A figure that must stay below a number.
    fn at_most(&mut self, metric: &str, unit: &'static str, value: f64, most: f64) {
        self.row(metric, unit, value, None, format!("≤ {most}"), value <= most);
    }

    /// A cost that is measured by another.
    fn at_most_of(&mut self, metric: &str, unit: &'static str, value: f64, other: f64, most: f64) {
        let ratio = value / other;
        self.row(metric, unit, value, Some((other, ratio)), format!("≤ {most} of the limit"), ratio <= most);
    }

    fn row(
        &mut self,
        metric: &str,
        unit: &'static str,
        value: f64,
        limit: Option<(f64, f64)>,
        target: String,
        met: bool,
    ) {
        let (limit, ratio) = limit.unzip();
        self.rows.push(Row {
            part: self.part.clone(),
            metric: metric.to_owned(),
            value,
            unit: unit.to_owned(),
            limit,
            ratio,
            target,
            met,
        });
    }

    /// Measures two rates in turn, so that a machine that slows down slows both. Returns the mean of each.
    async fn in_turn(
        &self,
        mut one: impl AsyncFnMut() -> anyhow::Result<f64>,
        mut other: impl AsyncFnMut() -> anyhow::Result<f64>,
    ) -> anyhow::Result<(f64, f64)> {
        let (mut ones, mut others) = (0.0, 0.0);
        for _ in 0..self.rounds {
            ones += one().await?;
            others += other().await?;
        }
        Ok((ones / f64::from(self.rounds), others / f64::from(self.rounds)))
    }

    /// A broker with nothing in it.
    async fn nats(&self) -> anyhow::Result<Nats> {
        Nats::start().await
    }
}

/// What a client asks for.
fn an_order() -> serde_json::Value {
    serde_json::json!({"customer_id": Uuid::new_v4(), "total": {"amount": 12500, "currency": "EUR"}})
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(bench(Options::parse()).await)
}

/// Measures what `options` ask for, and shows a table or, on standard output, JSON.
async fn bench(options: Options) -> anyhow::Result<()> {
    if let Some(revision) = &options.against {
        return against::compare(revision, &options).await;
    }
    if cfg!(debug_assertions) && !options.smoke {
        let mut run = release(&workspace());
        run.args(std::env::args().skip(1));
        ensure!(run.status().await?.success(), "the benchmark did not run to its end");
        return Ok(());
    }
    let is_short = options.quick || options.smoke;
    let mut bench = Bench {
        postgres: step("PostgreSQL", Postgres::start()).await?,
        smaller: options.smaller(),
        rate: options.rate,
        load_for: Duration::from_secs(if is_short { 4 } else { 20 }),
        rounds: if is_short { 1 } else { 3 },
        part: String::new(),
        rows: Vec::new(),
    };
    if let Some(folder) = &options.plot {
        return plots::plot(&bench, folder).await;
    }
    let parts = options.parts();
    for (done, part) in parts.iter().enumerate() {
        bench.part = part.name();
        step_of(parts.len(), done, &part.name(), measure(*part, &mut bench)).await?;
    }
    if options.json {
        print_line!("{}", serde_json::to_string_pretty(&bench.rows)?);
    } else if options.smoke {
        print_line!("Every part works. This build says nothing about speed.");
    } else {
        show(&bench.rows);
    }
    Ok(())
}

/// The benchmark of the checkout in `folder`, optimised, because figures of another build mean nothing.
fn release(folder: &Path) -> tokio::process::Command {
    // Older revisions have the benchmark in e2e-tests.
    let target: &[&str] =
        if folder.join("support/benchmark").exists() { &["benchmark", "--"] } else { &["demo", "--", "bench"] };
    let mut run = cargo();
    run.args(["run", "--release", "--bin"]).args(target).current_dir(folder);
    run
}

async fn measure(part: Part, bench: &mut Bench) -> anyhow::Result<()> {
    match part {
        Part::Http => http::http(bench).await,
        Part::HttpWithRelay => http::http_with_relay(bench).await,
        Part::Relay => relay::relay(bench).await,
        Part::RelayRetained => relay::retained(bench).await,
        Part::RelayOldSnapshot => relay::old_snapshot(bench).await,
        Part::RelayClaims => relay::claims(bench).await,
        Part::Relays2 => relay::several(bench, 2).await,
        Part::Relays4 => relay::several(bench, 4).await,
        Part::Cdc => cdc::cdc(bench).await,
        Part::Consumer => consumer::consumer(bench).await,
        Part::Loop => pair::whole_loop(bench).await,
        Part::Latency => pair::latency(bench).await,
        Part::Backlog => pair::backlog(bench).await,
        Part::Idle => pair::idle(bench).await,
    }
}

fn show(rows: &[Row]) {
    print_line!(
        "{BOLD}{:<32}{:>8} {:<8}{:>8}{:>6}  {:<15}{PLAIN}",
        "part and metric",
        "value",
        "unit",
        "limit",
        "ratio",
        "target"
    );
    let mut shown_part = "";
    for Row { part, metric, value, unit, limit, ratio, target, met } in rows {
        if part != shown_part {
            print_line!("{BOLD}{part}{PLAIN}");
            shown_part = part;
        }
        let number = |number: &Option<f64>, digits| number.map_or(String::new(), |number| format!("{number:.digits$}"));
        let (colour, verdict) = if *met { (GREEN, "✓") } else { (YELLOW, "missed") };
        let digits = if *value < 100.0 { 2 } else { 0 };
        let (limit, ratio) = (number(limit, 0), number(ratio, 2));
        // The column `ratio` shows that the target is relative.
        let target = target.trim_end_matches(" of the limit");
        print_line!(
            "  {metric:<30}{value:>8.digits$} {DIM}{unit:<8}{limit:>8}{PLAIN}{ratio:>6}  {target:<8} {colour}{verdict}{PLAIN}"
        );
    }
}
