//! Runs the pair with sample orders.

use anyhow::{bail, ensure};
use e2e_tests::Api;
use test_support::ShutdownSignal;
use test_support::foreground::{show, wait_for_unexpected_exit};
use test_support::terminal::{BOLD, CYAN, DIM, GREEN, PLAIN, YELLOW, print_error, print_line};
use uuid::Uuid;

use crate::orders;
use crate::stack::Stack;
use crate::tracker::Tracker;
use crate::web::{self, Faults};

/// The demo's command line.
#[derive(Debug, clap::Args)]
pub struct Options {
    /// Run the services without the demo's orders and faults
    #[arg(long, conflicts_with_all = ["verbose", "no_ui"])]
    pub no_demo: bool,
    /// Show the whole path of every order
    #[arg(long)]
    verbose: bool,
    /// Do not serve the web UI
    #[arg(long)]
    no_ui: bool,
}

/// Starts the stack and places the orders. Unless `once` is set, it runs until a signal.
pub async fn up(once: bool, options: &Options) -> anyhow::Result<()> {
    let mut stop = ShutdownSignal::listen()?;
    let stack = tokio::select! {
        stack = Stack::start() => stack?,
        () = stop.signalled() => bail!("stopped before everything was up"),
    };
    let (faults, requests) = Faults::new();
    let failures = tokio::select! {
        failures = place_orders(&stack, options.verbose) => failures?,
        died = wait_for_unexpected_exit(stack.services(), |service| faults.affects(service)) => bail!(died),
        () = stop.signalled() => bail!("stopped before the orders completed"),
    };
    if !once {
        let ui = if options.no_ui {
            None
        } else {
            Some(web::serve(&stack, &faults).await?)
        };
        show_addresses(&stack, ui.as_deref());
        tokio::select! {
            died = wait_for_unexpected_exit(stack.services(), |service| faults.affects(service)) => bail!(died),
            () = faults.run(&stack, requests) => {}
            () = stop.signalled() => print_error!("\n{DIM}stopping{PLAIN}"),
        }
    }
    stack.stop().await?;
    ensure!(
        !once || failures == 0,
        "{failures} orders did not reach the expected state"
    );
    Ok(())
}

async fn place_orders(stack: &Stack, verbose: bool) -> anyhow::Result<usize> {
    Ok(orders::place_all(
        &Api::new(&stack.orders, &stack.payments),
        &Tracker::connect(stack).await?,
        verbose,
    )
    .await)
}

fn show_addresses(stack: &Stack, ui: Option<&str>) {
    print_line!("\n{GREEN}Everything is up.{PLAIN} Ctrl-C stops it and leaves nothing behind.\n");
    if let Some(ui) = ui {
        print_line!(
            "  {CYAN}{:<16}{PLAIN} {ui}  {BOLD}← try to lose an order{PLAIN}",
            "web UI"
        );
    }
    stack.services().into_iter().for_each(show);
    print_line!(
        "  {CYAN}{:<16}{PLAIN} {}",
        "PostgreSQL",
        stack.postgres.address()
    );
    print_line!("  {CYAN}{:<16}{PLAIN} {}", "NATS", stack.nats.url());
    if !stack.moved.is_empty() {
        print_line!();
        for moved in &stack.moved {
            print_line!("  {YELLOW}{moved}{PLAIN}");
        }
        print_line!("  The README's commands would reach another program, so use those below.");
    }
    show_client_commands(stack);
    show_operator_commands(stack);
}

/// README's commands, with the ports in use.
fn show_client_commands(stack: &Stack) {
    let without_scheme = |url: String| url.replace("http://", "");
    let orders = without_scheme(stack.orders.url("/orders"));
    let payments = without_scheme(stack.payments.url("/payments"));
    let customer = Uuid::new_v4();
    print_line!("\n{BOLD}Place an order, read it, read its payment, cancel it:{PLAIN}\n");
    print_line!("  CUSTOMER={customer}");
    print_line!("  KEY={}", Uuid::new_v4());
    print_line!("  curl -s {orders} -H 'content-type: application/json' \\");
    print_line!("  -H \"idempotency-key: $KEY\" \\");
    let body = e2e_tests::order_body(customer, 12500, "EUR").to_string();
    print_line!(
        "  -d '{}'",
        body.replace(&customer.to_string(), "'$CUSTOMER'")
    );
    print_line!("  curl -s \"{orders}?customer_id=$CUSTOMER\"");
    print_line!("  ORDER=$(curl -s \"{orders}?customer_id=$CUSTOMER\" \\");
    print_line!("  | cut -d'\"' -f6)");
    print_line!("  curl -s \"{payments}?order_id=$ORDER\"");
    print_line!("  curl -s -X POST \"{orders}/$ORDER/cancel\"");
}

fn show_operator_commands(stack: &Stack) {
    print_line!("\n{BOLD}Inspect it with outboxctl (docs/outboxctl.md):{PLAIN}\n");
    let orders = stack.postgres.url("orders");
    let payments = stack.postgres.url("payments");
    if let Some(server) = orders.strip_suffix("/orders") {
        // The whole URLs would be too wide.
        print_line!("  SERVER={server}");
        print_line!("  export DATABASE_URL=$SERVER/orders PEER_DATABASE_URL=$SERVER/payments");
    } else {
        print_line!("  export DATABASE_URL='{orders}'");
        print_line!("  export PEER_DATABASE_URL='{payments}'");
    }
    print_line!("  export NATS_URL={}", stack.nats.url());
    print_line!("  alias outboxctl='cargo run --quiet --package outboxctl --'");
    print_line!("  outboxctl status");
    print_line!("  psql $DATABASE_URL");
}
