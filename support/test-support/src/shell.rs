//! Keeps the variables of your shell from breaking the tests and `cargo dev`.

use std::env;
use std::ffi::OsStr;
use std::process::Command;

use anyhow::bail;

/// The beginnings of the variables that describe your own servers. With your `NATS_CA`, for example,
/// a service would insist on TLS, which the broker of a test does not have.
const SERVER_VARIABLES: [&str; 4] = [
    "DATABASE_URL",
    "NATS_",
    "PEER_DATABASE_URL",
    "REPLICATION_URL",
];

const LOOPBACK: &str = "localhost,127.0.0.1,::1";

/// Returns a command that inherits nothing about your own servers, and that uses no proxy for this
/// machine. A proxy cannot reach what a test has started here.
pub fn isolated_command(program: impl AsRef<OsStr>) -> Command {
    let mut command = Command::new(program);
    for (variable, _) in env::vars_os() {
        let name = variable.to_string_lossy();
        if SERVER_VARIABLES.iter().any(|start| name.starts_with(start)) {
            command.env_remove(&variable);
        }
    }
    let no_proxy = match variable("NO_PROXY").or_else(|| variable("no_proxy")) {
        Some(hosts) => format!("{hosts},{LOOPBACK}"),
        None => LOOPBACK.to_owned(),
    };
    // reqwest prefers the first spelling, and curl the second.
    command.env("NO_PROXY", &no_proxy).env("no_proxy", no_proxy);
    command
}

/// Fails if the shell has a variable that would break the connections to a PostgreSQL server that we
/// start. sqlx reads these variables for every connection, and a process cannot safely unset its own.
pub(crate) fn check_postgres_variables() -> anyhow::Result<()> {
    for name in ["PGHOSTADDR", "PGOPTIONS", "PGSSLMODE"] {
        match (name, variable(name).as_deref()) {
            (_, None) | ("PGSSLMODE", Some("disable" | "allow" | "prefer")) => {}
            _ => bail!(
                "your shell sets {name}, which would also apply to the PostgreSQL server of the \
                 tests and of `cargo dev`: run `unset {name}`"
            ),
        }
    }
    Ok(())
}

/// Returns a line for the end of a log if the shell has `RUST_LOG`, because a test that looks for a
/// log message fails if that message is filtered out.
pub(crate) fn log_filter_note() -> Option<String> {
    let filter = variable("RUST_LOG")?;
    Some(format!(
        "\n(Your shell sets RUST_LOG={filter}. If a test misses a line in this log, unset RUST_LOG.)"
    ))
}

/// An empty variable counts as unset.
fn variable(name: &str) -> Option<String> {
    env::var(name).ok().filter(|value| !value.is_empty())
}
