//! `cargo dev`: every service of the workspace, until Ctrl-C.

use std::time::Duration;

use anyhow::{bail, ensure};
use outbox_core::Broker;
use outboxctl::web::Ui;
use test_support::foreground::{address, database_of, show, start, wait_for_unexpected_exit};
use test_support::terminal::{CYAN, DIM, GREEN, PLAIN, print_error, print_line, step};
use test_support::{Nats, Postgres, Service, ShutdownSignal, build};
use tokio::net::TcpListener;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const SHUTDOWN_TIMEOUT: Duration = Duration::from_secs(15);

/// The options of `cargo dev` without a subcommand.
#[derive(Debug, clap::Args)]
#[group(id = "stack")]
pub struct Options {
    /// Check that everything works, then exit
    #[arg(long)]
    pub once: bool,
}

/// Everything that runs. Fields are dropped in this order, so that the services end before their
/// servers.
struct Stack {
    services: Vec<Service>,
    nats: Nats,
    postgres: Postgres,
}

/// Starts everything. With `once`, ends as soon as every service is ready; otherwise stays until a
/// signal.
pub async fn up(options: &Options) -> anyhow::Result<()> {
    let mut stop = ShutdownSignal::listen()?;
    let stack = tokio::select! {
        stack = Stack::start() => stack?,
        () = stop.signalled() => bail!("stopped before everything was up"),
    };
    if !options.once {
        let ui = stack.serve_ui().await?;
        print_line!(
            "\n{GREEN}Everything is up.{PLAIN} Ctrl-C stops it and leaves nothing behind.\n"
        );
        print_line!("  {CYAN}{:<16}{PLAIN} {ui}", "web UI");
        stack.services.iter().for_each(show);
        print_line!(
            "  {CYAN}{:<16}{PLAIN} {}",
            "PostgreSQL",
            stack.postgres.address()
        );
        print_line!("  {CYAN}{:<16}{PLAIN} {}", "NATS", stack.nats.url());
        tokio::select! {
            died = wait_for_unexpected_exit(stack.services.iter().collect(), |_| false) => bail!(died),
            () = stop.signalled() => print_error!("\n{DIM}stopping{PLAIN}"),
        }
    }
    for service in &stack.services {
        service.terminate(SHUTDOWN_TIMEOUT).await?;
    }
    Ok(())
}

impl Stack {
    async fn start() -> anyhow::Result<Self> {
        let names = test_support::services()?;
        ensure!(
            !names.is_empty(),
            "no service yet: `cargo dev new --help` says how to create one"
        );
        let mut stack = Self {
            services: vec![],
            postgres: step("PostgreSQL", Postgres::get()).await?,
            nats: step("NATS JetStream", Nats::get()).await?,
        };
        build(&names.iter().map(String::as_str).collect::<Vec<_>>()).await?;
        step(&names.join(", "), stack.start_services(&names)).await?;
        Ok(stack)
    }

    async fn start_services(&mut self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            self.services
                .push(start(name, &self.postgres, &self.nats, &mut vec![]).await?);
        }
        for service in &self.services {
            service.wait_until_ready(READY_TIMEOUT).await?;
        }
        Ok(())
    }

    /// Serves the web UI until this process ends, and returns its address.
    async fn serve_ui(&self) -> anyhow::Result<String> {
        let operators = self.services.iter().map(|service| {
            let url = self.postgres.url(database_of(service.name()));
            outboxctl::connect(service.name(), &url, "cargo dev")
        });
        let ui = Ui::new(
            operators.collect::<Result<Vec<_>, _>>()?,
            Broker::connect(self.nats.url(), "web UI").await?,
        );
        let listener = TcpListener::bind(address("web UI", 8000, &mut vec![])).await?;
        let address = format!("http://{}", listener.local_addr()?);
        tokio::spawn(axum::serve(listener, ui.allow_changes(true).routes()).into_future());
        Ok(address)
    }
}
