//! `cargo dev` in this repository. This program carries out `init`, and passes every other command
//! on to the package `demo`.
//!
//! The two are separate because `demo` takes minutes to compile, and `init` needs nothing of it. So
//! keep the dependencies of this package few.

mod cargo;
mod init;
mod origin;
mod skeleton;

use std::env;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;
use std::process::ExitCode;

use anyhow::Context;
use clap::Parser;

use crate::cargo::cargo;

fn main() -> ExitCode {
    let result = match env::args_os().nth(1) {
        Some(command) if command == "init" => {
            init::init(&init::Init::parse_from(env::args_os().skip(1)))
        }
        _ => run_demo(),
    };
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            eprintln!("error: {error:#}");
            ExitCode::FAILURE
        }
    }
}

/// Replaces this process, and so returns only with an error.
fn run_demo() -> anyhow::Result<()> {
    let mut cargo = cargo();
    cargo.args(["run", "--package=demo"]);
    // testcontainers makes the first build longer, so we compile it only where Docker runs.
    if env::var("E2E_SERVERS").as_deref() != Ok("local") && has_docker_engine() {
        cargo.arg("--features=test-support/default");
    }
    Err(cargo.arg("--").args(env::args_os().skip(1)).exec()).context("running cargo")
}

/// Probes the sockets that testcontainers uses.
fn has_docker_engine() -> bool {
    let home = env::home_dir().unwrap_or_default();
    let sockets = [
        "/var/run/docker.sock",
        ".docker/run/docker.sock",
        ".docker/desktop/docker.sock",
    ];
    env::var_os("DOCKER_HOST").is_some()
        || sockets
            .iter()
            .any(|socket| UnixStream::connect(home.join(socket)).is_ok())
}
