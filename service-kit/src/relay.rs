//! The program `outbox-relay`: a relay in a process of its own, for a service that runs with
//! `RELAY=off`. Any number of them may share an outbox.

use std::net::SocketAddr;
use std::process::ExitCode;
use std::sync::{Arc, OnceLock};

use clap::{Parser, Subcommand};
use outbox_core::db::{preflight, read_source, with_db_timeout};
use outbox_core::relay::receive_wakeups;
use outbox_core::{Outbox, Runtime, RuntimeConfig, SetupError, StreamSpec};
use sqlx::migrate::Migrator;

use crate::config::{
    BrokerArgs, DatabaseArgs, ProcessArgs, RelayArgs, RelaySetting, RetentionArgs, StreamArgs,
    Switch,
};
use crate::db::migrate::migrate_command;
use crate::db::pool::relay_pool;
use crate::health::check_health;
use crate::http::admin::{Program, admin};
use crate::http::server::bind;
use crate::start::{StartError, run_program};
use crate::supervisor::{Supervisor, retry_setup};
use crate::telemetry::traces::trace_link;

const PROGRAM: &str = "outbox-relay";

/// Publishes the events in the outbox at DATABASE_URL. Use this program for a service that runs
/// with RELAY=off.
#[derive(Debug, Parser)]
#[command(name = PROGRAM, version)]
struct Config {
    #[command(subcommand)]
    command: Option<Command>,
    /// Address on which the health checks and the metrics are served.
    #[arg(long, env, default_value = "127.0.0.1:9082")]
    admin_addr: SocketAddr,
    /// How the relay finds new events. With `cdc` the relay reads the write-ahead log, and with any
    /// other value the relay polls.
    #[arg(long, env, default_value = "embedded")]
    relay: RelaySetting,
    /// Whether this relay also creates the stream and runs retention and reconciliation. Choose `off`
    /// if a service does that work. This setting is required.
    #[arg(long, env)]
    maintenance: Option<Switch>,
    #[command(flatten)]
    retention: RetentionArgs,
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

#[derive(Debug, Subcommand)]
enum Command {
    /// Exit with 0 if the relay at ADMIN_ADDR is ready, otherwise with 1.
    Health,
    /// Create or upgrade the outbox, and exit.
    Migrate {
        /// Name of the stream to publish to, such as SHOP. You need this flag only the first time.
        #[arg(long, value_parser = token)]
        stream: Option<String>,
        /// First token of each event's subject, which also names the events' source [default: the
        /// stream's name in lowercase].
        #[arg(long, requires = "stream", value_parser = token)]
        subject_prefix: Option<String>,
    },
}

fn token(text: &str) -> Result<String, &'static str> {
    let is_valid = !text.is_empty()
        && text
            .chars()
            .all(|c| c.is_ascii_alphanumeric() || "-_".contains(c));
    is_valid
        .then(|| text.to_owned())
        .ok_or("must be letters, digits, - or _")
}

/// Reads the settings of `outbox-relay`, and runs that program. Call this from `main`.
pub fn run_relay() -> ExitCode {
    run_program(PROGRAM, run(crate::config::read()))
}

async fn run(config: Config) -> Result<ExitCode, StartError> {
    config.relaying.config().check()?;
    config.stream.config().check()?;
    config.broker.check()?;
    let _telemetry = crate::telemetry::start(&config.process, PROGRAM)?;
    if let Some(Command::Health) = config.command {
        return Ok(check_health(config.admin_addr).await);
    }
    let mut settings = RuntimeConfig::default();
    if config.relay == RelaySetting::Cdc {
        settings.mode = config.relaying.mode(config.relay)?;
    }
    settings.relay = config.relaying.config();
    settings.stream = config.stream.config();
    settings.retention = config.retention.config();

    let db = relay_pool(&config.database, PROGRAM)?;
    if let Some(Command::Migrate {
        stream,
        subject_prefix,
    }) = config.command
    {
        let stream = stream.map(|name| {
            let subject_prefix = subject_prefix.unwrap_or(name.to_lowercase());
            // The source identifies an outbox, and several outboxes may share a stream.
            StreamSpec {
                name,
                source: format!("/{subject_prefix}"),
                subject_prefix,
            }
        });
        return migrate_command(&db, &Migrator::with_migrations(Vec::new()), stream.as_ref()).await;
    }
    // With a default of `on`, our 14 days would delete the events that a service keeps for years. With
    // `off`, an outbox without a service would never be reconciled.
    let problem = "is required: `off` if a service uses this database, and `on` if none does";
    let maintenance = config
        .maintenance
        .ok_or(StartError::setting("MAINTENANCE", problem))?;
    settings.skip_maintenance = maintenance == Switch::Off;
    settings.skip_stream_creation = maintenance == Switch::Off;
    let mut process = Supervisor::new(&config.process);
    process.announce(PROGRAM, env!("CARGO_PKG_VERSION"));
    let broker = Arc::new(OnceLock::new());
    process.serve_admin(
        bind("ADMIN_ADDR", config.admin_addr).await?,
        admin(
            Program::Relay,
            process.health(),
            db.clone(),
            db.clone(),
            broker.clone(),
        ),
    );
    let find_stream = || {
        with_db_timeout(async {
            preflight(&db, None).await?;
            outbox_core::db::check_migrations(&db, &outbox_core::db::migrations()).await?;
            match read_source(&db).await {
                // undefined_table
                Err(sqlx::Error::Database(error)) if error.code().as_deref() == Some("42P01") => {
                    Err(SetupError::NoSource)
                }
                stream => stream?.ok_or(SetupError::NoSource),
            }
        })
    };
    let Some(stream) = retry_setup(&process, find_stream).await? else {
        return Ok(ExitCode::SUCCESS);
    };

    // Connect as the service, because the user in NATS_URL may read only the service's own replies.
    let connection = config.broker.connect(stream.service()).await?;
    let connection = broker.get_or_init(|| connection).clone();
    let outbox = Outbox::new(db.clone()).with_telemetry(process.health(), trace_link());
    process.supervise(
        "wakeups",
        receive_wakeups(db, outbox.wakeup(), process.shutdown()),
    );
    for (name, task) in Runtime::new(outbox, connection, settings)
        .with_stream(stream)
        .into_tasks(&process.shutdown())?
    {
        process.supervise(name, task);
    }
    Ok(process.run().await)
}
