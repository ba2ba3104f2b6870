//! Everything that `cargo dev` runs: both services and a relay, with what they need.

use std::sync::Arc;
use std::time::Duration;

use e2e_tests::{Call, MockGateway, Reply, Service};
use sqlx::{Connection, PgConnection};
use test_support::foreground::{address, start};
use test_support::terminal::step;
use test_support::{Nats, Postgres, Proxy, build, isolated_command, program, wait_until};
use tokio::process::Command;

/// The gateway keeps a charge of this amount pending for a few seconds.
pub const PENDING_AMOUNT: i64 = 1_414;
/// A charge of this amount stays pending for long enough that you can cancel it in the web UI.
pub const LONG_PENDING_AMOUNT: i64 = 1_415;
pub const LONG_PENDING_TIME: Duration = Duration::from_secs(20);

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STOP_TIMEOUT: Duration = Duration::from_secs(15);

/// Never share this with a spawned task. The task would drop it while the runtime shuts down, and
/// the removal of a container would then wait for that runtime for ever.
pub struct Stack {
    // Before the servers they use, because fields are dropped in this order.
    pub orders: Service,
    /// The relay of order-service, in a process of its own, so that it can be killed alone.
    pub relay: Service,
    pub payments: Service,
    /// The services that the pair does not know.
    pub others: Vec<Service>,
    pub gateway: Arc<MockGateway>,
    pub to_databases: [Proxy; 2],
    pub nats: Nats,
    pub postgres: Postgres,
    /// One note for each default port that was taken.
    pub moved: Vec<String>,
}

impl Stack {
    pub async fn start() -> anyhow::Result<Self> {
        let postgres = step("PostgreSQL", Postgres::get()).await?;
        let nats = step("NATS JetStream", Nats::get()).await?;
        build(&["order-service", "payment-service", "outbox-relay"]).await?;
        step(
            "order-service and payment-service",
            start_services(postgres, nats),
        )
        .await
    }

    /// The services in the order in which an order passes them.
    pub fn services(&self) -> Vec<&Service> {
        [&self.orders, &self.relay, &self.payments]
            .into_iter()
            .chain(&self.others)
            .collect()
    }

    pub async fn stop(&self) -> anyhow::Result<()> {
        // Otherwise each service would wait for these until its SHUTDOWN_GRACE is over.
        self.gateway.release();
        for proxy in &self.to_databases {
            proxy.refuse(false);
        }
        for service in self.services() {
            // A frozen process does not see the signal to stop. One that has ended cannot be
            // thawed.
            let _ = service.thaw().await;
            service.terminate(STOP_TIMEOUT).await?;
        }
        Ok(())
    }
}

async fn start_services(postgres: Postgres, nats: Nats) -> anyhow::Result<Stack> {
    let gateway = Arc::new(MockGateway::start(reply_as_the_sandbox).await);
    let (orders_url, to_orders) = Proxy::of(&postgres.ensure_database("orders").await?).await?;
    let (payments_url, to_payments) =
        Proxy::of(&postgres.ensure_database("payments").await?).await?;
    let mut moved = vec![];
    let mut address = |name: &str, port| address(name, port, &mut moved);
    let broker = ("NATS_URL", nats.url());
    let orders = [
        ("HTTP_ADDR", &*address("order-service", 8080)),
        ("ADMIN_ADDR", &address("order-service", 9080)),
        ("DATABASE_URL", &orders_url),
        ("RELAY", "off"),
        broker,
    ];
    let relay = [
        ("ADMIN_ADDR", &*address("outbox-relay", 9082)),
        ("MAINTENANCE", "off"),
        ("DATABASE_URL", &orders_url),
        broker,
    ];
    let payments = [
        ("HTTP_ADDR", &*address("payment-service", 8081)),
        ("ADMIN_ADDR", &address("payment-service", 9081)),
        ("DATABASE_URL", &payments_url),
        ("PAYMENT_GATEWAY_URL", gateway.url()),
        broker,
    ];
    let orders = Service::start("order-service", &orders).await?;
    let relay = Service::start("outbox-relay", &relay).await?;
    let payments = Service::start("payment-service", &payments).await?;
    let mut others = vec![];
    for name in test_support::services()?
        .iter()
        .filter(|name| !["order-service", "payment-service"].contains(&&***name))
    {
        others.push(start(name, &postgres, &nats, &mut moved).await?);
    }
    if std::env::var_os("E2E_DATABASE_URL").is_some() {
        leave_earlier_gateway(&payments_url, &gateway).await?;
    }
    for service in [&orders, &relay, &payments].into_iter().chain(&others) {
        service.wait_until_ready(READY_TIMEOUT).await?;
    }
    test_support::seed("order-service", &orders_url).await?;
    Ok(Stack {
        orders,
        relay,
        payments,
        others,
        gateway,
        to_databases: [to_orders, to_payments],
        nats,
        postgres,
        moved,
    })
}

/// A given server keeps the payments of earlier runs, but each run has a new gateway, which
/// payment-service refuses until the move is confirmed. A database with a charge that neither the
/// fake gateway nor the sandbox has made is left to that refusal.
async fn leave_earlier_gateway(database_url: &str, gateway: &MockGateway) -> anyhow::Result<()> {
    let program = program("payment-service").await?;
    wait_until(READY_TIMEOUT, "the move is confirmed", async || {
        let real = "SELECT FROM payments WHERE charge_id !~ ('^(ch|sandbox)-' || id) LIMIT 1";
        let mut db = PgConnection::connect(database_url).await?;
        if sqlx::query(real).fetch_optional(&mut db).await?.is_some() {
            return Ok(());
        }
        let output = Command::from(isolated_command(&program))
            .args(["confirm-move", "--yes"])
            .env("DATABASE_URL", database_url)
            .env("PAYMENT_GATEWAY_URL", gateway.url())
            .output()
            .await?;
        let error = String::from_utf8_lossy(&output.stderr);
        anyhow::ensure!(output.status.success(), "{error}");
        Ok(())
    })
    .await?;
    Ok(())
}

/// The demo stalls its gateway and reads its ledger, which the built-in sandbox does not allow.
fn reply_as_the_sandbox(call: &Call) -> Reply {
    match call.amount() {
        _ if call.is_refund() => Reply::Done,
        PENDING_AMOUNT => Reply::Pending(Duration::from_secs(3)),
        LONG_PENDING_AMOUNT => Reply::Pending(LONG_PENDING_TIME),
        amount if amount % 100 == 13 => Reply::Declined("insufficient_funds"),
        _ => Reply::Done,
    }
}
