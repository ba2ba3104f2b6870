//! `cargo dev`: every service of the workspace, until Ctrl-C.

use std::collections::BTreeMap;
use std::time::Duration;

use anyhow::{bail, ensure};
use outbox_core::Broker;
use outboxctl::web::Ui;
use test_support::foreground::{
    address, database_of, settings, show, start, wait_for_unexpected_exit,
};
use test_support::terminal::{BOLD, CYAN, DIM, GREEN, PLAIN, print_error, print_line, step};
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
    /// Leave a service out and print its environment, so that
    /// you can run or debug it yourself
    #[arg(long, value_name = "NAME", value_delimiter = ',', verbatim_doc_comment)]
    pub without: Vec<String>,
}

/// Everything that runs. Fields are dropped in this order, so that the services end before their
/// servers.
struct Stack {
    services: Vec<Service>,
    /// The environment of each service that `--without` names.
    left_out: BTreeMap<String, BTreeMap<String, String>>,
    nats: Nats,
    postgres: Postgres,
}

/// Starts everything. With `once`, ends as soon as every service is ready; otherwise stays until a
/// signal.
pub async fn up(options: &Options) -> anyhow::Result<()> {
    let mut stop = ShutdownSignal::listen()?;
    let stack = tokio::select! {
        stack = Stack::start(&options.without) => stack?,
        () = stop.signalled() => bail!("stopped before everything was up"),
    };
    if !options.once {
        let ui = stack.serve_ui().await?;
        print_line!(
            "\n{GREEN}Everything is up.{PLAIN} Ctrl-C stops it and leaves nothing behind.\n"
        );
        print_line!("  {CYAN}{:<16}{PLAIN} {ui}", "web UI");
        stack.show();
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
    async fn start(without: &[String]) -> anyhow::Result<Self> {
        let (left_out, names) = split_services(without)?;
        let mut stack = Self {
            services: vec![],
            left_out: BTreeMap::new(),
            postgres: step("PostgreSQL", Postgres::get()).await?,
            nats: step("NATS JetStream", Nats::get()).await?,
        };
        for name in left_out {
            let settings = settings(&name, &stack.postgres, &stack.nats, &mut vec![]).await?;
            stack.left_out.insert(name, settings);
        }
        if !names.is_empty() {
            build(&names.iter().map(String::as_str).collect::<Vec<_>>()).await?;
            step(&names.join(", "), stack.start_services(&names)).await?;
        }
        Ok(stack)
    }

    async fn start_services(&mut self, names: &[String]) -> anyhow::Result<()> {
        for name in names {
            self.services
                .push(start(name, &self.postgres, &self.nats, &mut vec![]).await?);
        }
        for service in &self.services {
            service.wait_until_ready(READY_TIMEOUT).await?;
            let database = self.postgres.url(database_of(service.name()));
            test_support::seed(service.name(), &database).await?;
        }
        Ok(())
    }

    /// Prints the addresses of everything that runs, and how to start what does not.
    fn show(&self) {
        for service in &self.services {
            show(service);
            let database = self.postgres.url(database_of(service.name()));
            print_line!("  {:<16} {database}", "  database");
        }
        print_line!("  {CYAN}{:<16}{PLAIN} {}", "NATS", self.nats.url());
        for (name, settings) in &self.left_out {
            print_line!("\n{BOLD}Start {name} in another terminal:{PLAIN}\n");
            for (variable, value) in settings {
                print_line!("  export {variable}='{}'", value.replace('\'', r"'\''"));
            }
            // With --package, cargo would choose other features, and compile many crates again.
            print_line!("  cargo run --bin {name}");
            print_line!(
                "\n  To debug it: cargo build --bin {name} && rust-gdb target/debug/{name}"
            );
        }
    }

    /// Serves the web UI until this process ends, and returns its address.
    async fn serve_ui(&self) -> anyhow::Result<String> {
        let names = test_support::services()?;
        let operators = names.iter().map(|name| {
            let url = self.postgres.url(database_of(name));
            outboxctl::connect(name, &url, "cargo dev")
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

/// Returns the workspace's services that `without` names, and then the other services. A name may
/// leave out the ending `-service`.
fn split_services(without: &[String]) -> anyhow::Result<(Vec<String>, Vec<String>)> {
    let all = test_support::services()?;
    ensure!(
        !all.is_empty(),
        "no service yet: `cargo dev new --help` says how to create one"
    );
    let without: Vec<String> = without
        .iter()
        .map(|name| format!("{}-service", name.trim_end_matches("-service")))
        .collect();
    if let Some(unknown) = without.iter().find(|name| !all.contains(name)) {
        bail!(
            "there is no {unknown}; the services are: {}",
            all.join(", ")
        );
    }
    Ok(all.into_iter().partition(|name| without.contains(name)))
}
