//! `cargo dev` in this repository: the commands of `devkit`, `init`, and those that need the example.

mod delegate;
mod docker;
mod init;
mod origin;
mod skeleton;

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
    demo: demo::Options,
    #[command(subcommand)]
    command: Option<Command>,
}

#[derive(Subcommand)]
enum Command {
    /// Create a repository of your own, which depends on this one
    Init(init::Init),
    #[command(flatten)]
    Devkit(devkit::Command),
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
    let starts_servers = matches!(
        arguments.command,
        None | Some(Command::Devkit(devkit::Command::Sqlx { .. }) | Command::Chaos(_))
    );
    if starts_servers {
        docker::rebuild_if_needed()?;
    }
    match arguments.command {
        None if arguments.demo.no_demo || !arguments.stack.without.is_empty() => {
            devkit::up(&arguments.stack).await
        }
        None => demo::up(arguments.stack.once, &arguments.demo).await,
        Some(Command::Init(options)) => init::init(&options).await,
        Some(Command::Devkit(command)) => command.run().await,
        Some(Command::Mistakes(arguments)) => delegate::exec("mistakes", arguments).await,
        Some(Command::Chaos(options)) => demo::chaos::run(options).await,
        Some(Command::Bench(arguments)) => delegate::exec("benchmark", arguments).await,
    }
}
