//! The tool behind `cargo dev`.
//!
//! The tool works on the Cargo workspace in which you start it. Every top-level folder whose name
//! ends with `-service` is a service. A repository from `cargo dev init` has a package `dev` that
//! only calls [`main`].

// What is marked `doc(hidden)` is public only for this repository's demo, which adds commands of its
// own. Semantic versioning does not cover it.

mod compose;
mod library;
mod new;
mod prepare;
mod template;
mod up;
mod view;

use std::process::ExitCode;

use clap::{Parser, Subcommand};
use test_support::terminal::exit_code;

#[doc(hidden)]
pub use crate::new::NewService;
#[doc(hidden)]
pub use crate::up::{Options, up};

/// The end of `cargo dev --help`, which says where the servers come from.
#[doc(hidden)]
pub const SERVERS_HELP: &str = "\
PostgreSQL and NATS run in Docker if it is available. Otherwise local
binaries run, and missing ones are downloaded into target/. To use servers
that are already running, set E2E_DATABASE_URL and E2E_NATS_URL. To allow
only one of these three sources, set E2E_SERVERS to docker, local or given.";

/// Runs PostgreSQL, NATS and every service until Ctrl-C.
#[derive(Parser)]
#[command(name = "cargo dev", bin_name = "cargo dev", args_conflicts_with_subcommands = true, after_help = SERVERS_HELP)]
struct Arguments {
    #[command(flatten)]
    options: Options,
    #[command(subcommand)]
    command: Option<Command>,
}

/// The subcommands that every repository has.
#[derive(Debug, Subcommand)]
#[doc(hidden)]
pub enum Command {
    /// Generate a service from the template
    New(NewService),
    /// Write the services' .sqlx folders, for builds without a database
    Sqlx {
        /// Only check that they are up to date
        #[arg(long)]
        check: bool,
    },
}

impl Command {
    /// Runs the subcommand. An error's message is meant for the terminal.
    pub async fn run(self) -> anyhow::Result<()> {
        match self {
            Self::New(service) => new::new_service(&service).await,
            Self::Sqlx { check } => prepare::prepare_sqlx(check).await,
        }
    }
}

/// Reads the command line, and runs `cargo dev`.
#[tokio::main]
pub async fn main() -> ExitCode {
    let arguments = Arguments::parse();
    exit_code(match arguments.command {
        Some(command) => command.run().await,
        None => up(&arguments.options).await,
    })
}
