//! The main fixture: both services, with their databases and broker.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::time::Duration;

use anyhow::{Context, ensure};
use futures::{StreamExt, TryStreamExt, stream};
use sqlx::PgPool;
use sqlx::postgres::PgPoolOptions;
use test_support::{Nats, Postgres, Service, eventually};
use tokio::time::timeout;
use uuid::Uuid;

use crate::api::{Api, Order, Payment};
use crate::auditor::Auditor;
use crate::checker::{Checker, Counts, is_final_state};
use crate::clients::Clients;

const READY_TIMEOUT: Duration = Duration::from_secs(60);
const STATUS_TIMEOUT: Duration = Duration::from_secs(30);
const COMPLETION_TIMEOUT: Duration = Duration::from_secs(90);

/// The streams that the services create.
pub const STREAMS: [&str; 2] = ["ORDERS", "PAYMENTS"];

/// Each stream, with the durable consumer through which the other service reads that stream.
pub const DURABLES: [(&str, &str); 2] =
    [("ORDERS", "payment-service"), ("PAYMENTS", "order-service")];

/// order-service and payment-service, ready to take orders.
///
/// Methods panic on failure, which prints the services' log tails.
pub struct Pair {
    /// The instances of order-service.
    pub orders: Vec<Service>,
    /// The instances of payment-service.
    pub payments: Vec<Service>,
    /// The database of order-service.
    pub orders_db: PgPool,
    /// The database of payment-service.
    pub payments_db: PgPool,
    /// The URL of [`Self::orders_db`].
    pub orders_url: String,
    /// The URL of [`Self::payments_db`].
    pub payments_url: String,
    /// A client of the first instance of each.
    pub api: Api,
    /// The broker.
    pub nats: Nats,
    own_postgres: Option<Postgres>,
}

/// Configures a [`Pair`]. The default is one instance of each service.
pub struct PairBuilder {
    orders: usize,
    payments: usize,
    order_settings: Vec<(String, String)>,
    payment_settings: Vec<(String, String)>,
    own_servers: bool,
    broker: Option<Nats>,
    databases: Option<[String; 2]>,
    program_folder: Option<PathBuf>,
    payment_program: &'static str,
}

impl Pair {
    /// Starts one instance of each service.
    pub async fn start() -> Self {
        Self::builder().start().await
    }

    /// Returns a builder.
    pub fn builder() -> PairBuilder {
        PairBuilder {
            orders: 1,
            payments: 1,
            order_settings: vec![],
            payment_settings: vec![],
            own_servers: false,
            broker: None,
            databases: None,
            program_folder: None,
            payment_program: "payment-service",
        }
    }

    /// The PostgreSQL server, where the pair has [its own](PairBuilder::own_servers).
    pub fn postgres(&self) -> &Postgres {
        self.own_postgres
            .as_ref()
            .expect("the pair was started with own_servers")
    }

    /// Waits until both durable consumers exist and, on a cluster, have elected their leaders.
    ///
    /// A service is already ready while it waits for the other service's stream. So call this method
    /// if your test needs a durable consumer before the first order has been paid.
    pub async fn await_durable_consumers(&self) {
        for (stream, durable) in DURABLES {
            let expected = format!("{durable} can read {stream}");
            eventually(READY_TIMEOUT, &expected, async || {
                let stream = self.nats.jetstream().await?.get_stream(stream).await?;
                let cluster = stream.consumer_info(durable).await?.cluster;
                let has_leader = cluster.is_some_and(|cluster| cluster.leader.is_some());
                ensure!(has_leader || self.nats.replicas() == 1, "no leader yet");
                Ok(())
            })
            .await;
        }
    }

    /// Places an order of a new customer.
    pub async fn place(&self, amount: i64, currency: &str) -> Order {
        self.api
            .place(Uuid::new_v4(), amount, currency)
            .await
            .expect("an order can be placed")
    }

    /// Places an order in EUR, during a burst or a fault. Unlike [`place`](Self::place), this
    /// method also retries if no response arrives, and tries each instance in turn.
    pub async fn place_with_retries(&self, amount: i64) -> Uuid {
        let clients = Clients::new(
            self.orders
                .iter()
                .map(|service| service.url("/orders"))
                .collect(),
        );
        let order = clients.order(Uuid::new_v4(), Uuid::new_v4(), amount, 0);
        timeout(COMPLETION_TIMEOUT, order)
            .await
            .expect("the service responds")
            .expect("it accepts the order")
    }

    /// Reads an order.
    pub async fn order(&self, id: Uuid) -> Order {
        self.api.order(id).await.expect("an order can be read")
    }

    /// Cancels an order.
    pub async fn cancel(&self, id: Uuid) -> Order {
        self.api
            .cancel(id)
            .await
            .expect("an order can be cancelled")
    }

    /// Reads an order's payment, if there is one.
    pub async fn payment_of(&self, order: Uuid) -> Option<Payment> {
        self.api
            .payment_of(order)
            .await
            .expect("a payment can be looked up")
    }

    /// Waits until an order has this status.
    pub async fn await_status(&self, id: Uuid, status: &str) -> Order {
        eventually(
            STATUS_TIMEOUT,
            &format!("order {id} is {status}"),
            async || {
                let order = self.order(id).await;
                if order.status == status {
                    Ok(order)
                } else {
                    Err(order)
                }
            },
        )
        .await
    }

    /// Returns a checker for this pair.
    pub async fn checker(&self) -> Checker<'_> {
        let jetstream = self.nats.jetstream().await.expect("the broker responds");
        Checker {
            orders_db: &self.orders_db,
            payments_db: &self.payments_db,
            jetstream,
        }
    }

    /// Returns an auditor for this pair.
    pub fn auditor(&self) -> Auditor {
        Auditor::new(&self.orders_url, &self.payments_url, self.nats.url())
    }

    /// Waits until exactly these orders exist and are final, according to the checker, the audit
    /// and the HTTP APIs.
    pub async fn assert_guarantees(&self, orders: &BTreeSet<Uuid>) -> Counts {
        let checker = self.checker().await;
        let counts = eventually(COMPLETION_TIMEOUT, "all orders are final", async || {
            checker
                .check(orders)
                .await
                .map_err(|error| vec![format!("{error:#}")])?
        })
        .await;
        let audited = self.auditor().ensure_no_finding().await;
        audited.unwrap_or_else(|reason| panic!("{reason:#}"));
        let checks = stream::iter(orders)
            .map(|id| self.check_over_http(*id))
            .buffer_unordered(2);
        checks
            .try_collect::<()>()
            .await
            .unwrap_or_else(|reason| panic!("{reason:#}"));
        counts
    }

    async fn check_over_http(&self, id: Uuid) -> anyhow::Result<()> {
        let order = self.api.order(id).await?;
        let payment = self.api.payment_of(id).await?;
        let is_final = is_final_state(
            &order.status,
            payment.as_ref().map(|payment| &*payment.status),
        );
        let amount_matches = payment
            .as_ref()
            .is_none_or(|payment| payment.amount == order.total);
        ensure!(
            is_final && amount_matches,
            "clients see {order:?} with {payment:?}"
        );
        Ok(())
    }
}

impl PairBuilder {
    /// Gives both services a setting.
    pub fn setting(self, variable: &str, value: &str) -> Self {
        self.order_setting(variable, value)
            .payment_setting(variable, value)
    }

    /// Gives order-service a setting.
    pub fn order_setting(mut self, variable: &str, value: &str) -> Self {
        self.order_settings
            .push((variable.to_owned(), value.to_owned()));
        self
    }

    /// Gives payment-service a setting.
    pub fn payment_setting(mut self, variable: &str, value: &str) -> Self {
        self.payment_settings
            .push((variable.to_owned(), value.to_owned()));
        self
    }

    /// The number of instances of each service.
    pub fn instances(mut self, orders: usize, payments: usize) -> Self {
        (self.orders, self.payments) = (orders, payments);
        self
    }

    /// Servers that no other test uses, to be stopped and frozen.
    pub fn own_servers(mut self) -> Self {
        self.own_servers = true;
        self
    }

    /// Uses this broker, which no other test uses.
    pub fn broker(mut self, nats: Nats) -> Self {
        self.broker = Some(nats);
        self
    }

    /// Uses existing databases. A `DATABASE_URL` setting can still route through a proxy.
    pub fn databases(mut self, orders: &str, payments: &str) -> Self {
        self.databases = Some([orders.to_owned(), payments.to_owned()]);
        self
    }

    /// Runs the programs in this folder, such as those of an earlier release, in place of the
    /// workspace's programs.
    pub fn programs_from(mut self, folder: PathBuf) -> Self {
        self.program_folder = Some(folder);
        self
    }

    /// Runs this program of the workspace as payment-service.
    pub fn payment_program(mut self, name: &'static str) -> Self {
        self.payment_program = name;
        self
    }

    /// Starts the pair, and returns when it is ready.
    pub async fn start(self) -> Pair {
        self.try_start()
            .await
            .unwrap_or_else(|reason| panic!("the pair does not start: {reason:?}"))
    }

    async fn try_start(self) -> anyhow::Result<Pair> {
        // Otherwise the first use of outboxctl would run cargo within one of the test's time limits.
        test_support::build(&[
            "order-service",
            "payment-service",
            "own-provider",
            "outboxctl",
        ])
        .await?;
        let own_postgres = if self.own_servers {
            Some(Postgres::start().await?)
        } else {
            None
        };
        let postgres = match &own_postgres {
            Some(own) => own,
            None => Postgres::shared().await?,
        };
        // The services migrate their databases themselves in the tests of faults and of upgrades.
        let copies_databases =
            self.databases.is_none() && !self.own_servers && self.program_folder.is_none();
        let [orders_url, payments_url] = match self.databases {
            Some(databases) => databases,
            None if copies_databases => [
                postgres.create_database_of("order-service").await?,
                postgres.create_database_of("payment-service").await?,
            ],
            None => [
                postgres.create_database("orders").await?,
                postgres.create_database("payments").await?,
            ],
        };
        let nats = match self.broker {
            Some(nats) => nats,
            None if self.own_servers => Nats::start().await?,
            None => Nats::without_streams(&STREAMS).await?,
        };

        let orders = start(
            self.orders,
            "order-service",
            self.program_folder.as_deref(),
            &orders_url,
            &nats,
            &self.order_settings,
        )
        .await?;
        let payments = start(
            self.payments,
            self.payment_program,
            self.program_folder.as_deref(),
            &payments_url,
            &nats,
            &self.payment_settings,
        )
        .await?;
        for service in orders.iter().chain(&payments) {
            service.wait_until_ready(READY_TIMEOUT).await?;
        }
        if !copies_databases {
            test_support::seed("order-service", &orders_url).await?;
        }
        let first = (
            orders.first().context("no order-service")?,
            payments.first().context("no payment-service")?,
        );
        Ok(Pair {
            api: Api::new(first.0, first.1),
            orders_db: pool(&orders_url).await?,
            payments_db: pool(&payments_url).await?,
            orders,
            payments,
            orders_url,
            payments_url,
            nats,
            own_postgres,
        })
    }
}

async fn start(
    instances: usize,
    name: &str,
    program_folder: Option<&Path>,
    database: &str,
    nats: &Nats,
    more: &[(String, String)],
) -> anyhow::Result<Vec<Service>> {
    // New PostgreSQL backends are the largest cost of a short test, so the pool has half its
    // default size.
    let replicas = nats.replicas().to_string();
    let mut settings = vec![
        ("DATABASE_URL", database),
        ("NATS_URL", nats.url()),
        ("STREAM_REPLICAS", &replicas),
        ("DATABASE_POOL", "10"),
    ];
    settings.extend(
        more.iter()
            .map(|(variable, value)| (variable.as_str(), value.as_str())),
    );
    let mut services = Vec::new();
    for _ in 0..instances {
        let service = match program_folder {
            Some(folder) => Service::start_program(folder.join(name), &settings)?,
            None => Service::start(name, &settings).await?,
        };
        services.push(service);
    }
    Ok(services)
}

async fn pool(url: &str) -> anyhow::Result<PgPool> {
    Ok(PgPoolOptions::new().max_connections(4).connect(url).await?)
}
