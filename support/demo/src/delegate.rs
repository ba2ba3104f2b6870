//! Subcommands that are separate programs, so that the first `cargo dev` does not compile them.

use std::ffi::OsString;
use std::os::unix::process::CommandExt;
use std::process::Command;

use anyhow::Context;
use test_support::program;

/// The rest of the command line, including `--help`.
#[derive(clap::Args)]
#[command(disable_help_flag = true)]
pub struct Arguments {
    /// Run this command with --help to list them
    #[arg(allow_hyphen_values = true)]
    arguments: Vec<OsString>,
}

/// Builds the program `name` and replaces this process with it. `command` precedes the arguments.
pub async fn exec(
    name: &str,
    command: &[&str],
    Arguments { arguments }: Arguments,
) -> anyhow::Result<()> {
    Err(Command::new(program(name).await?)
        .args(command)
        .args(arguments)
        .exec())
    .with_context(|| format!("starting {name}"))
}
