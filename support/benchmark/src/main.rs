//! `cargo dev bench`: throughput and latency, each against a baseline from the same run.

mod audit;
mod cdc;
mod cluster;
mod consumer;
mod cost;
mod faults;
mod gateway;
mod growth;
mod http;
mod library;
mod load;
mod orders;
mod overload;
mod pair;
mod relay;
mod usage;

use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, ensure};
use clap::{Parser, ValueEnum};
use serde::Serialize;
use test_support::terminal::{
    BOLD, DIM, GREEN, PLAIN, YELLOW, exit_code, print_line, step, step_with_progress,
};
use test_support::{Nats, Postgres, RequestBuilder, cargo, workspace};
use uuid::Uuid;

/// Measure throughput and latency, in a release build
#[derive(Debug, Parser)]
#[command(bin_name = "cargo dev bench")]
struct Options {
    /// What to measure [default: everything]
    parts: Vec<Part>,
    /// Print JSON instead of a table
    #[arg(long)]
    json: bool,
    /// Every ratio in about 15 minutes, less exact
    #[arg(long)]
    quick: bool,
    /// Only check that each part runs, in this build
    #[arg(long, conflicts_with = "quick")]
    smoke: bool,
    /// Divide workload sizes by this
    #[arg(long, default_value_t = 1, conflicts_with_all = ["quick", "smoke"], value_parser = clap::value_parser!(u64).range(1..))]
    smaller: u64,
    /// Orders a second for the part `latency`
    #[arg(long, default_value_t = 200, value_parser = clap::value_parser!(u64).range(1..))]
    rate: u64,
}

impl Options {
    fn parts(&self) -> Vec<Part> {
        if self.parts.is_empty() {
            Part::value_variants().to_vec()
        } else {
            self.parts.clone()
        }
    }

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
    /// One aggregate, versus many
    BusyAggregate,
    /// A transaction for each event, versus sharing
    Transactions,
    /// A backlog, and a gateway that takes 300 ms
    GatewayBacklog,
    /// The same gateway, with and without outliers
    GatewayLatency,
    /// GATEWAY_RATE=20; a fifth of the orders fail
    GatewayRate,
    /// Three replicas; half of the orders fail
    FailingOrders,
    /// The same; the gateway is down for a minute
    GatewayOutage,
    /// The same; kill -9 of an instance, of a relay
    Kill,
    /// The same; each process restarts in turn
    RollingDeploy,
    /// The same; an old transaction stays open
    OpenSnapshot,
    /// The same; 400,000 events are parked
    ParkedEvents,
    /// Placed to paid, the database 12 ms away
    RemoteDatabase,
    /// Load at three times the capacity
    Overload,
    /// POST /orders, versus one SQL statement
    Http,
    /// A relay drains the outbox, versus a publisher
    Relay,
    /// A relay that reads the WAL, versus polling
    Cdc,
    /// The same for a backlog
    CdcBacklog,
    /// Inbox and payment, versus a plain consumer
    Consumer,
    /// Placed to paid, versus GROUP_COMMIT=off
    Loop,
    /// The same, the database 2 ms away
    Distance,
    /// The same through PgBouncer
    Pooler,
    /// POST to paid, at a steady rate
    Latency,
    /// CPU time and statements for each order
    Cost,
    /// A backlog, versus a broker without sync
    Backlog,
    /// Three stream replicas, versus one
    ThreeBrokers,
    /// The scheduled audit, versus the full one
    Audit,
    /// outboxctl with ten times the data
    Growth,
    /// Resource use without traffic
    Idle,
}

impl Part {
    fn name(self) -> String {
        self.to_possible_value()
            .map(|value| value.get_name().to_owned())
            .unwrap_or_default()
    }
}

/// One figure.
#[derive(Debug, Serialize)]
struct Row {
    part: String,
    metric: String,
    value: f64,
    unit: String,
    baseline: Option<f64>,
    ratio: Option<f64>,
    /// Of the ratio if there is one, or else of the value. Empty if there is none.
    target: String,
    /// `None` without a target.
    met: Option<bool>,
}

struct Bench {
    postgres: Postgres,
    /// The divisor of all workload sizes.
    smaller: u64,
    /// Orders a second in the part `latency`.
    rate: u64,
    load_duration: Duration,
    /// How many orders a p99 is taken from. Of 120 orders, it would be the second slowest.
    p99_orders: u64,
    /// Measurements per side of a comparison.
    rounds: u32,
    part: String,
    rows: Vec<Row>,
}

impl Row {
    fn baseline(&mut self, baseline: f64) -> &mut Self {
        self.baseline = Some(baseline);
        self.ratio = Some(self.value / baseline);
        self
    }

    fn at_least(&mut self, target: f64) {
        self.target = format!("≥ {target}");
        self.met = Some(self.ratio.unwrap_or(self.value) >= target);
    }

    fn at_most(&mut self, target: f64) {
        self.target = format!("≤ {target}");
        self.met = Some(self.ratio.unwrap_or(self.value) <= target);
    }
}

impl Bench {
    /// Adds a figure of the current part.
    fn row(&mut self, metric: &str, unit: &str, value: f64) -> &mut Row {
        let index = self.rows.len();
        self.rows.push(Row {
            part: self.part.clone(),
            metric: metric.to_owned(),
            value,
            unit: unit.to_owned(),
            baseline: None,
            ratio: None,
            target: String::new(),
            met: None,
        });
        &mut self.rows[index]
    }

    /// How long a load of `rate` orders a second must last for its p99.
    fn p99_duration(&self, rate: u64) -> Duration {
        self.load_duration
            .max(Duration::from_secs(self.p99_orders.div_ceil(rate)))
    }

    fn memory(&mut self, megabytes: f64) {
        self.row("peak memory of a process", "MB", megabytes)
            .at_most(100.0);
    }

    /// Measures two rates in turn, so that a machine that slows down slows both. Returns the mean
    /// of each.
    async fn alternate(
        &self,
        mut one: impl AsyncFnMut() -> anyhow::Result<f64>,
        mut other: impl AsyncFnMut() -> anyhow::Result<f64>,
    ) -> anyhow::Result<(f64, f64)> {
        let mut ones = 0.0;
        let mut others = 0.0;
        for _ in 0..self.rounds {
            ones += one().await?;
            others += other().await?;
        }
        Ok((
            ones / f64::from(self.rounds),
            others / f64::from(self.rounds),
        ))
    }

    /// An empty broker that syncs as that of docker compose does.
    async fn nats(&self) -> anyhow::Result<Nats> {
        Nats::start_with(&shipped_sync()?).await
    }
}

/// The configuration of a server that syncs as that of docker compose does.
fn shipped_sync() -> anyhow::Result<String> {
    let shipped = include_str!("../../../deploy/nats/broker.conf");
    let sync = shipped
        .lines()
        .find(|line| line.trim().starts_with("sync_interval"))
        .context("broker.conf has no sync_interval")?;
    Ok(format!("jetstream {{\n{sync}\n}}"))
}

fn order_request() -> serde_json::Value {
    e2e_tests::order_body(Uuid::new_v4(), 12500, "EUR")
}

/// The key is random, as a client's is, so its insert can touch any page of the keys' index.
fn with_new_key(request: RequestBuilder) -> RequestBuilder {
    request.header("idempotency-key", Uuid::new_v4().to_string())
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(bench(Options::parse()).await)
}

async fn bench(options: Options) -> anyhow::Result<()> {
    if cfg!(debug_assertions) && !options.smoke {
        // The figures of another build mean nothing.
        let mut run = cargo();
        run.args(["run", "--release", "--bin", "benchmark", "--"])
            .current_dir(workspace());
        run.args(std::env::args().skip(1));
        ensure!(run.status().await?.success(), "the benchmark failed");
        return Ok(());
    }
    let is_short = options.quick || options.smoke;
    let mut bench = Bench {
        postgres: step("PostgreSQL", Postgres::start_with(&cost::LOG_SETTINGS)).await?,
        smaller: options.smaller(),
        rate: if options.smoke { 20 } else { options.rate },
        load_duration: Duration::from_secs(match (options.smoke, options.quick) {
            (true, _) => 1,
            (_, true) => 4,
            _ => 20,
        }),
        p99_orders: if options.smoke { 0 } else { 1_000 },
        rounds: if is_short { 1 } else { 3 },
        part: String::new(),
        rows: Vec::new(),
    };
    let parts = options.parts();
    for (done, part) in parts.iter().enumerate() {
        bench.part = part.name();
        step_with_progress(parts.len(), done, &part.name(), measure(*part, &mut bench)).await?;
    }
    if options.json {
        print_line!("{}", serde_json::to_string_pretty(&bench.rows)?);
    } else if options.smoke {
        print_line!("Every part works. This build says nothing about speed.");
    } else {
        show(&bench.rows);
        print_line!("{DIM}Each order over HTTP has an Idempotency-Key.{PLAIN}");
    }
    Ok(())
}

async fn measure(part: Part, bench: &mut Bench) -> anyhow::Result<()> {
    match part {
        Part::BusyAggregate => library::busy_aggregate(bench).await,
        Part::Transactions => library::transactions(bench).await,
        Part::GatewayBacklog => gateway::gateway_backlog(bench).await,
        Part::GatewayLatency => gateway::gateway_latency(bench).await,
        Part::GatewayRate => gateway::gateway_rate(bench).await,
        Part::FailingOrders => faults::failing_orders(bench).await,
        Part::GatewayOutage => faults::gateway_outage(bench).await,
        Part::Kill => faults::kill(bench).await,
        Part::RollingDeploy => faults::rolling_deploy(bench).await,
        Part::OpenSnapshot => faults::open_snapshot(bench).await,
        Part::ParkedEvents => faults::parked_events(bench).await,
        Part::RemoteDatabase => orders::remote_database(bench).await,
        Part::Overload => overload::overload(bench).await,
        Part::Http => http::http(bench).await,
        Part::Relay => relay::relay(bench).await,
        Part::Cdc => cdc::cdc(bench).await,
        Part::CdcBacklog => cdc::backlog(bench).await,
        Part::Consumer => consumer::consumer(bench).await,
        Part::Loop => orders::end_to_end(bench).await,
        Part::Distance => orders::at_a_distance(bench).await,
        Part::Pooler => orders::through_pooler(bench).await,
        Part::Latency => orders::latency(bench).await,
        Part::Cost => cost::cost(bench).await,
        Part::Backlog => orders::backlog(bench).await,
        Part::ThreeBrokers => orders::three_brokers(bench).await,
        Part::Audit => audit::audit(bench).await,
        Part::Growth => growth::growth(bench).await,
        Part::Idle => orders::idle(bench).await,
    }
}

fn show(rows: &[Row]) {
    print_line!(
        "{BOLD}{:<32}{:>8} {:<8}{:>9}{:>6}  {}{PLAIN}",
        "part and metric",
        "value",
        "unit",
        "baseline",
        "ratio",
        "target"
    );
    let mut shown_part = "";
    for Row {
        part,
        metric,
        value,
        unit,
        baseline,
        ratio,
        target,
        met,
    } in rows
    {
        if part != shown_part {
            print_line!("{BOLD}{part}{PLAIN}");
            shown_part = part;
        }
        let number = |number: &Option<f64>, digits| {
            number.map_or(String::new(), |number| format!("{number:.digits$}"))
        };
        let (colour, verdict) = match met {
            None => (DIM, ""),
            Some(true) => (GREEN, "✓"),
            Some(false) => (YELLOW, "missed"),
        };
        let digits = if *value < 100.0 { 2 } else { 0 };
        let baseline = number(baseline, digits);
        let ratio = number(ratio, 2);
        print_line!(
            "  {metric:<30}{value:>8.digits$} {DIM}{unit:<8}{baseline:>9}{PLAIN}{ratio:>6}  {target:<8} {colour}{verdict}{PLAIN}"
        );
    }
}
