//! What `cargo dev` runs in this repository: the commands of `devkit`, and the demo, which is the
//! pair with sample orders and a web UI that injects faults.

mod chaos;
mod delegate;
mod orders;
mod stack;
mod tracker;
mod up;
mod web;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use test_support::terminal::exit_code;

/// Runs PostgreSQL, NATS and every service until Ctrl-C.
#[derive(Parser)]
#[command(name = "cargo dev", bin_name = "cargo dev", args_conflicts_with_subcommands = true, after_help = devkit::SERVERS_HELP)]
struct Arguments {
    #[command(flatten)]
    stack: devkit::Options,
    #[command(flatten)]
    demo: up::Options,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Create a repository of your own, which depends on this one
    Init(delegate::Arguments),
    #[command(flatten)]
    Devkit(devkit::Command),
    /// Show how common mistakes lose and duplicate events
    Mistakes(delegate::Arguments),
    /// Cause random faults under load, then check every order
    Chaos(chaos::Options),
    /// Measure throughput and latency in a release build
    Bench(delegate::Arguments),
}

#[tokio::main]
async fn main() -> ExitCode {
    exit_code(run(Arguments::parse()).await)
}

async fn run(arguments: Arguments) -> anyhow::Result<()> {
    match arguments.command {
        None if arguments.demo.no_demo || !arguments.stack.without.is_empty() => {
            devkit::up(&arguments.stack).await
        }
        None => up::up(arguments.stack.once, &arguments.demo).await,
        Some(Command::Init(arguments)) => delegate::exec("dev", &["init"], arguments).await,
        Some(Command::Devkit(command)) => command.run().await,
        Some(Command::Mistakes(arguments)) => delegate::exec("mistakes", &[], arguments).await,
        Some(Command::Chaos(options)) => chaos::run(options).await,
        Some(Command::Bench(arguments)) => delegate::exec("benchmark", &[], arguments).await,
    }
}
