//! The program `outbox-relay`: a relay in a process of its own, for a service that runs with `RELAY=off`.
//! Any number of them may share an outbox.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use clap::{Parser, Subcommand};
use outbox_core::{Broker, Health, StreamSpec, error_chain, receive_wakeups, servers, with_second_try};
use service_kit::config::{BrokerArgs, DatabaseArgs, ProcessArgs, RelayArgs, RelayMode, StreamArgs};
use service_kit::{
    Gauges, Migrations, Process, Publishing, StartError, admin, bind, check_health, prepare_database, relay_pool,
    run_program, wal_config, watch_clock,
};
use sqlx::PgPool;

const PROGRAM: &str = "outbox-relay";

/// Publishes the outbox of the service whose database it is given.
#[derive(Debug, Parser)]
#[command(name = PROGRAM, version)]
struct Config {
    #[command(subcommand)]
    command: Option<Command>,
    /// Address of the admin listener, which serves health and metrics.
    #[arg(long, env, default_value = "127.0.0.1:9082")]
    admin_addr: SocketAddr,
    /// `cdc` reads the write-ahead log of PostgreSQL (change data capture) and needs REPLICATION_URL; every other
    /// value polls.
    #[arg(long, env, default_value = "embedded")]
    relay: RelayMode,
    #[command(flatten)]
    process: ProcessArgs,
    #[command(flatten)]
    database: DatabaseArgs,
    #[command(flatten)]
    broker: BrokerArgs,
    #[command(flatten)]
    stream: StreamArgs,
    #[command(flatten)]
    relaying: RelayArgs,
}

#[derive(Debug, Clone, Copy, Subcommand)]
enum Command {
    /// Exit with 0 if the relay at ADMIN_ADDR is ready, otherwise with 1.
    Health,
}

fn main() -> ExitCode {
    run_program(PROGRAM, run(service_kit::config::read()))
}

async fn run(config: Config) -> Result<ExitCode, StartError> {
    config.relaying.config().check()?;
    config.stream.config().check()?;
    servers(&config.broker.nats_url)?;
    let _telemetry = service_kit::telemetry::start(&config.process, PROGRAM)?;
    if let Some(Command::Health) = config.command {
        return Ok(check_health(config.admin_addr).await);
    }
    let wal = wal_config(config.relay, &config.relaying)?;
    let db = relay_pool(&config.database, PROGRAM)?;
    let mut process = Process::new(&config.process);
    let (health, broker) = (process.health(), Arc::new(OnceLock::new()));
    process
        .serve_admin(bind("ADMIN_ADDR", config.admin_addr).await?, admin(health.clone(), db.clone(), broker.clone()));
    if let Some(code) = prepare_database(&process, &db, Migrations::Ignore, None).await? {
        return Ok(code);
    }
    let name = tokio::select! {
        name = wait_for_source(&db, &health) => name,
        () = process.stopped() => return Ok(ExitCode::SUCCESS),
    };
    // Connect as the service, because the user in NATS_URL may read only the service's own replies.
    let connection = Broker::connect(&config.broker.nats_url, name.service()).await?;
    let connection = broker.get_or_init(|| connection).clone();
    process.supervise_loop("gauges", Gauges::new(db.clone()).run(health.clone()));
    process.supervise_loop("clock", watch_clock(db.clone(), health));
    let publishing = Publishing::new(name, &config.stream, &config.relaying, connection, db.clone(), wal);
    process.supervise("wakeups", receive_wakeups(db, publishing.wakeup(), process.shutdown()));
    publishing.run(&mut process);
    Ok(process.run().await)
}

/// Waits until the service has started for the first time and has written whose outbox this is.
async fn wait_for_source(db: &PgPool, health: &Health) -> StreamSpec {
    const PART: &str = "search for the service of this outbox";
    loop {
        match with_second_try(|| outbox_core::source(db)).await {
            Ok(Some(name)) => {
                health.recover(PART);
                return name;
            }
            Ok(None) => health.report_failure(PART, "no service has started with this database yet"),
            Err(error) => health.report_failure(PART, error_chain(&error)),
        }
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
}
