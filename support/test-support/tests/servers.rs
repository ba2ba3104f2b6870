//! The test servers get ports of their own, keep their data when restarted, and leave nothing behind
//! when the process ends.

use std::collections::HashSet;
use std::env;
use std::io::{BufRead, BufReader};
use std::net::TcpStream;
use std::path::Path;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process};
use sqlx::{Connection, PgConnection};
use test_support::{Nats, Postgres, eventually, free_port};

const CLEANUP_TIMEOUT: Duration = Duration::from_secs(20);

/// Tells a child process how to exit.
const END: &str = "E2E_END";

#[tokio::test]
async fn a_stopped_server_restarts_on_its_port_with_its_data() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    let nats = Nats::start().await?;
    let database = postgres.create_database("kept").await?;
    let mut connection = PgConnection::connect(&database).await?;
    sqlx::query("CREATE TABLE kept AS SELECT 42 AS answer")
        .execute(&mut connection)
        .await?;

    postgres.kill().await?;
    postgres.restart().await?;
    nats.kill().await?;
    nats.restart().await?;

    let mut connection = PgConnection::connect(&database).await?;
    let value: i32 = sqlx::query_scalar("SELECT answer FROM kept")
        .fetch_one(&mut connection)
        .await?;
    assert_eq!(value, 42);
    Ok(())
}

#[tokio::test]
async fn a_frozen_server_does_not_respond_until_it_is_thawed() -> anyhow::Result<()> {
    let postgres = Postgres::start().await?;
    let mut connection = PgConnection::connect(&postgres.url("postgres")).await?;

    postgres.freeze().await?;
    let mut ping = Box::pin(connection.ping());
    let value = tokio::time::timeout(Duration::from_millis(300), &mut ping).await;
    assert!(value.is_err(), "a frozen server responds: {value:?}");

    postgres.thaw().await?;
    ping.await?;
    Ok(())
}

#[tokio::test]
#[ignore = "long drill"]
async fn servers_and_folders_end_with_the_process_that_started_them() -> anyhow::Result<()> {
    if let Ok(end) = env::var(END) {
        return hold_servers(&end).await;
    }
    let processes = ["SIGKILL", "SIGINT", "SIGTERM", "panic", "return"].map(|end| {
        let test = "servers_and_folders_end_with_the_process_that_started_them";
        (end, start_child(test, end))
    });
    for (end, mut process) in processes {
        let resources = read_resources(&mut process);
        assert_eq!(
            resources.len(),
            6,
            "the process has three servers, each with a folder or container and an address"
        );
        for resource in &resources {
            assert!(
                resource_exists(resource),
                "{resource} is not there while the process that has it runs"
            );
        }
        let pid = Pid::from_child(&process);
        match end {
            "SIGKILL" => kill_process(pid, Signal::KILL)?,
            "SIGINT" => kill_process(pid, Signal::INT)?,
            "SIGTERM" => kill_process(pid, Signal::TERM)?,
            _ => drop(process.stdin.take()),
        }
        process.wait()?;
        for resource in &resources {
            eventually(
                CLEANUP_TIMEOUT,
                &format!("{resource} is gone after {end}"),
                async || {
                    if resource_exists(resource) {
                        Err("still there")
                    } else {
                        Ok(())
                    }
                },
            )
            .await;
        }
    }
    Ok(())
}

#[test]
fn processes_that_run_at_the_same_time_get_different_ports() -> anyhow::Result<()> {
    const PROCESSES: usize = 10;
    const PORTS: usize = 500;
    if env::var(END).is_ok() {
        for _ in 0..PORTS {
            println!("trace {}", free_port());
        }
        return wait_for_parent();
    }
    let test = "processes_that_run_at_the_same_time_get_different_ports";
    let mut processes = [(); PROCESSES].map(|()| start_child(test, "return"));

    let ports: HashSet<String> = processes.iter_mut().flat_map(read_resources).collect();

    for mut process in processes {
        process.wait()?;
    }
    assert_eq!(ports.len(), PROCESSES * PORTS);
    Ok(())
}

/// Starts this test program again, to run only `test`. The child shares our stderr, so that the
/// log shows why it has failed.
fn start_child(test: &str, end: &str) -> Child {
    Command::new(env::current_exe().expect("this program has a path"))
        .args(["--include-ignored", "--exact", test, "--nocapture"])
        .env(END, end)
        .stdin(Stdio::piped())
        .stdout(Stdio::piped())
        .spawn()
        .expect("this program can be started again")
}

fn read_resources(process: &mut Child) -> Vec<String> {
    BufReader::new(process.stdout.as_mut().expect("its output is piped"))
        .lines()
        .map_while(Result::ok)
        .take_while(|line| line != "ready")
        .filter_map(|line| Some(line.split_once("trace ")?.1.to_owned()))
        .collect()
}

/// Ends the list of resources, and holds them until the parent closes our stdin.
fn wait_for_parent() -> anyhow::Result<()> {
    println!("ready");
    std::io::stdin().read_line(&mut String::new())?;
    Ok(())
}

async fn hold_servers(end: &str) -> anyhow::Result<()> {
    // One in a static, which never drops, and two that do.
    let postgres = Postgres::shared().await?;
    let own = Postgres::start().await?;
    let nats = Nats::start().await?;
    for resource in [postgres.resource(), own.resource(), nats.resource()] {
        println!(
            "trace {}",
            resource.expect("none of these servers is external")
        );
    }
    for url in [postgres.url(""), own.url(""), nats.url().to_owned()] {
        let address = url
            .trim_end_matches('/')
            .rsplit(['@', '/'])
            .next()
            .expect("a URL has an address");
        println!("trace {address}");
    }
    wait_for_parent()?;
    assert_ne!(end, "panic", "this child panics on purpose");
    Ok(())
}

/// Whether a folder, a listener or a container exists.
fn resource_exists(resource: &str) -> bool {
    let is_container = || {
        Command::new("docker")
            .args(["container", "inspect", resource])
            .output()
    };
    Path::new(resource).exists()
        || TcpStream::connect(resource).is_ok()
        || is_container().is_ok_and(|inspected| inspected.status.success())
}
