//! `cargo dev`: the developer tool.

mod compose;
mod delegate;
mod docker;
mod new;
mod prepare;
mod template;
mod up;
mod view;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use test_support::terminal::exit_code;

const SERVERS: &str = "\
PostgreSQL and NATS run in Docker if it is available. Otherwise local
binaries run, and missing ones are downloaded into target/. E2E_DATABASE_URL
and E2E_NATS_URL name running servers instead. E2E_SERVERS=given, docker or
local allows only that source.";

/// Runs PostgreSQL, NATS and every service until Ctrl-C.
#[derive(Parser)]
#[command(name = "cargo dev", bin_name = "cargo dev", args_conflicts_with_subcommands = true, after_help = SERVERS)]
struct Arguments {
    /// Check that everything works, then exit
    #[arg(long)]
    once: bool,
    #[command(flatten)]
    demo: demo::Options,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Generate a service from the template
    New(new::NewService),
    /// Write the services' .sqlx folders, for builds without a database
    Sqlx {
        /// Only check that they are up to date
        #[arg(long)]
        check: bool,
    },
    /// Show how common mistakes lose and duplicate events
    Mistakes(delegate::Arguments),
    /// Cause random faults under load, then check every order
    Chaos(demo::chaos::Options),
    /// Measure throughput and latency in a release build
    Bench(delegate::Arguments),
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(run(Arguments::parse()).await)
}

async fn run(arguments: Arguments) -> anyhow::Result<()> {
    match arguments.command {
        None | Some(Command::Sqlx { .. }) => docker::rebuild_if_needed()?,
        Some(Command::Chaos(_)) => docker::rebuild_if_needed()?,
        Some(_) => {}
    }
    match arguments.command {
        Some(Command::Mistakes(arguments)) => delegate::exec("mistakes", arguments).await,
        Some(Command::Chaos(options)) => demo::chaos::run(options).await,
        Some(Command::Bench(arguments)) => delegate::exec("benchmark", arguments).await,
        None if !arguments.demo.no_demo => demo::up(arguments.once, &arguments.demo).await,
        None => up::up(arguments.once).await,
        Some(Command::New(service)) => new::new_service(&service).await,
        Some(Command::Sqlx { check }) => prepare::prepare_sqlx(check).await,
    }
}
