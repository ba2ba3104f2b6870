//! Compiles testcontainers only where Docker runs, because it adds about 20 % to the first build.

use std::env;
use std::os::unix::net::UnixStream;
use std::os::unix::process::CommandExt;

use anyhow::Context;
use test_support::{SUPPORTS_DOCKER, cargo};

/// If this build cannot use a running Docker engine, replaces the process with a build that can.
pub fn rebuild_if_needed() -> anyhow::Result<()> {
    if SUPPORTS_DOCKER || env::var("E2E_SERVERS").as_deref() == Ok("local") || !has_engine() {
        return Ok(());
    }
    let mut cargo = cargo().into_std();
    cargo
        .args([
            "run",
            "--package=dev",
            "--features=test-support/default",
            "--",
        ])
        .args(env::args_os().skip(1));
    Err(cargo.exec()).context("running cargo")
}

/// Probes the sockets that testcontainers uses.
fn has_engine() -> bool {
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
