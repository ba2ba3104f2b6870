//! A service: its parts, put together and run.

use std::collections::HashSet;
use std::error::Error;
use std::process::ExitCode;
use std::sync::Arc;

use futures::FutureExt;
use futures::future::BoxFuture;
use sqlx::PgPool;
use sqlx::migrate::Migrator;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use utoipa_axum::router::OpenApiRouter;

use outbox_core::{
    BatchHandler, Broker, Consumer, StreamSpec, Subscription, Wakeup, error_chain, with_db_timeout, write_subscriptions,
};

use crate::admin::admin;
use crate::clock::watch_clock;
use crate::config::{Command, RelayMode, ServiceConfig, Switch};
use crate::database::Pools;
use crate::gate::Gatekeeper;
use crate::gauges::Gauges;
use crate::health_command::check_health;
use crate::layers::with_layers;
use crate::measure::{self, Metric};
use crate::openapi::with_openapi;
use crate::prepare::{Migrations, migrate_and_exit, prepare_database};
use crate::process::Process;
use crate::publishing::{Publishing, wal_config};
use crate::retention::{Retention, Table};
use crate::server::bind;
use crate::start::StartError;
use crate::telemetry;
use crate::trace::trace_link;
use crate::trial::{Trial, try_while_requests_fail};

/// What a service's routes and handlers are given.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct Resources {
    /// Connections for requests that only read. They never wait for a write.
    pub reads: PgPool,
    /// Connections for requests that write.
    pub writes: PgPool,
    /// Connections for everything that runs by itself.
    pub work: PgPool,
    /// Wakes the relay; call it after each commit that appended an event.
    pub wakeup: Wakeup,
    /// Runs writes to their end: see [`crate::http::run_detached`].
    pub tasks: TaskTracker,
}

type Routes = Box<dyn FnOnce(&Resources) -> OpenApiRouter + Send>;
type Task = Box<dyn FnOnce(&Resources, CancellationToken) -> BoxFuture<'static, ()> + Send>;
type Consuming = Box<dyn FnOnce(&Resources, &Process, Broker) -> BoxFuture<'static, ()> + Send>;

/// A service in the making. Each part is optional: a service may only publish or only consume, and needs
/// no HTTP API.
#[must_use]
pub struct Service {
    name: &'static str,
    config: ServiceConfig,
    migrations: Migrator,
    stream: Option<StreamSpec>,
    consumers: Vec<(Subscription, Consuming)>,
    tasks: Vec<(&'static str, Task)>,
    tables: Vec<Table>,
    metrics: Vec<Metric>,
    routes: Option<Routes>,
    trial: Trial,
}

impl Service {
    /// A service that does nothing yet. The broker and the database know it by `name`.
    pub fn new(name: &'static str, config: ServiceConfig) -> Self {
        Self {
            name,
            config,
            migrations: Migrator::with_migrations(Vec::new()),
            stream: None,
            consumers: Vec::new(),
            tasks: Vec::new(),
            tables: Vec::new(),
            metrics: Vec::new(),
            routes: None,
            trial: Box::new(|kit| async move { Ok(kit.writes.acquire().await.map(drop)?) }.boxed()),
        }
    }

    /// Creates its own tables with `migrations`. It runs beside a newer release too, whose migrations it does not
    /// know: they must be additive.
    pub fn with_migrations(self, mut migrations: Migrator) -> Self {
        migrations.set_ignore_missing(true);
        Self { migrations, ..self }
    }

    /// Publishes its outbox to `stream`, which no other service publishes to.
    pub fn with_stream(self, stream: StreamSpec) -> Self {
        Self { stream: Some(stream), ..self }
    }

    /// Gives the events of `subscription` their effect through a handler. Call it once for each consumed
    /// stream, each with a durable name of its own.
    pub fn with_consumer<H: BatchHandler>(
        mut self,
        subscription: Subscription,
        handler: impl FnOnce(&Resources) -> H + Send + 'static,
    ) -> Self {
        let (consumed, config) = (subscription.clone(), self.config.consumer.config());
        let consuming: Consuming = Box::new(move |resources, process, broker| {
            let consumer = Consumer::new(resources.work.clone(), consumed, handler(resources), config)
                .with_wakeup(resources.wakeup.clone())
                .with_trace_link(trace_link());
            consumer.run(broker, process.health(), process.shutdown()).boxed()
        });
        self.consumers.push((subscription, consuming));
        self
    }

    /// Runs a task of its own, named `name`, until its token is cancelled. If it ends before, the service ends. Every
    /// instance of the service runs it: lock each row, and check its state under the lock.
    pub fn with_task<F: Future<Output = ()> + Send + 'static>(
        mut self,
        name: &'static str,
        task: impl FnOnce(&Resources, CancellationToken) -> F + Send + 'static,
    ) -> Self {
        self.tasks.push((name, Box::new(|resources, shutdown| task(resources, shutdown).boxed())));
        self
    }

    /// Removes old rows from a table of its own.
    pub fn with_retention(mut self, table: Table) -> Self {
        self.tables.push(table);
        self
    }

    /// Gives the service's own metrics their help texts in `/metrics`.
    pub fn with_metrics(mut self, metrics: &[Metric]) -> Self {
        self.metrics.extend(metrics);
        self
    }

    /// Serves these routes at `HTTP_ADDR`, with their description at `/openapi.json` and a page that shows it at `/docs`.
    pub fn with_routes(self, routes: impl FnOnce(&Resources) -> OpenApiRouter + Send + 'static) -> Self {
        Self { routes: Some(Box::new(routes)), ..self }
    }

    /// Shows whether the database lets the service answer its clients. `trial` does what a request does, and rolls it back. It runs
    /// once after the start, and every second while requests fail. The service is not ready until it succeeds. Without one, the
    /// service only tries to get a connection that writes.
    pub fn with_readiness_probe<F>(self, trial: impl Fn(Resources) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<(), Box<dyn Error + Send + Sync>>> + Send + 'static,
    {
        Self { trial: Box::new(move |resources| trial(resources).boxed()), ..self }
    }

    /// Runs until SIGTERM, SIGINT or the end of a task, or runs the command that the settings name.
    ///
    /// # Errors
    /// [`StartError`]: the service cannot work with its settings.
    pub async fn run(self) -> Result<ExitCode, StartError> {
        self.check()?;
        let _telemetry = telemetry::start(&self.config.process, self.name)?;
        let pools = Pools::new(&self.config.database, self.name)?;
        match self.config.command {
            None => self.serve(pools).await,
            Some(Command::Health) => Ok(check_health(self.config.admin_addr).await),
            Some(Command::Migrate) => migrate_and_exit(&pools.work, &self.migrations, self.stream.as_ref()).await,
        }
    }

    fn check(&self) -> Result<(), StartError> {
        self.config.check()?;
        let mut durables = HashSet::new();
        match self.consumers.iter().find(|(subscription, _)| !durables.insert(&subscription.durable)) {
            Some((subscription, _)) => Err(StartError::SameDurable(subscription.durable.clone())),
            None => Ok(()),
        }
    }

    async fn serve(self, pools: Pools) -> Result<ExitCode, StartError> {
        let Self { config, stream, .. } = self;
        let Pools { reads, writes, work, relay: relay_db, gate } = pools;
        let wal = wal_config(config.relay, &config.relaying)?;
        let broker = Broker::connect(&config.broker.nats_url, self.name).await?;
        let mut process = Process::new(&config.process);
        self.metrics.iter().for_each(measure::describe);

        // A taken address ends the process before anything else begins.
        let admin_listener = bind("ADMIN_ADDR", config.admin_addr).await?;
        let http = match self.routes {
            Some(routes) => Some((bind("HTTP_ADDR", config.http_addr).await?, routes)),
            None => None,
        };
        let publishing = stream.clone().map(|stream| {
            Publishing::new(stream, &config.stream, &config.relaying, broker.clone(), relay_db.clone(), wal)
        });
        let wakeup = publishing.as_ref().map(Publishing::wakeup).unwrap_or_default();
        let tasks = process.writes();
        let resources = Resources { reads: reads.clone(), writes: writes.clone(), work: work.clone(), wakeup, tasks };
        // Not a connection that a handler may hold for seconds.
        process.serve_admin(admin_listener, admin(process.health(), relay_db.clone(), Arc::new(broker.clone().into())));
        if let Some((listener, routes)) = http {
            let router = with_layers(with_openapi(routes(&resources)), process.health());
            process.serve("http", listener, router, config.shutdown_drain);
            let trying = try_while_requests_fail(self.trial, resources.clone(), process.health());
            process.supervise_loop("trial", trying);
        }

        // Everything below needs the tables.
        let migrations = match config.migrate {
            Switch::On => Migrations::Run(&self.migrations),
            Switch::Off => Migrations::Await(&self.migrations),
        };
        if let Some(code) = prepare_database(&process, &work, migrations, stream.as_ref()).await? {
            return Ok(code);
        }
        let subscriptions: Vec<&Subscription> = self.consumers.iter().map(|(subscription, _)| subscription).collect();
        if let Err(error) = with_db_timeout(write_subscriptions(&work, &subscriptions)).await {
            tracing::warn!(
                error = error_chain(&error),
                "cannot record which streams the service consumes; outboxctl may show an old list"
            );
        }
        if let Some(publishing) = &publishing {
            let recall = publishing.recall(relay_db.clone());
            let lease = config.relaying.relay_lease;
            let gatekeeper = Gatekeeper::new(relay_db, recall, gate, process.health(), lease);
            process.supervise_loop("gatekeeper", gatekeeper.run());
        }
        match (publishing, config.relay) {
            (Some(publishing), RelayMode::Embedded | RelayMode::Cdc) => publishing.run(&mut process),
            (Some(publishing), RelayMode::Off) => publishing.run_elsewhere(&mut process, work.clone()),
            (None, _) => {}
        }
        let retention = Retention::new(work.clone(), &config.consumer.retention.config());
        let retention = self.tables.into_iter().fold(retention, Retention::with_table);
        process.supervise_loop("retention", retention.run(process.health()));
        for (name, task) in self.tasks {
            process.supervise(name, task(&resources, process.shutdown()));
        }
        process.supervise_loop("clock", watch_clock(work.clone(), process.health()));
        let mut gauges = Gauges::new(work).with_requests(reads, writes);
        for (subscription, consuming) in self.consumers {
            gauges = gauges.with_consumer(broker.clone(), subscription);
            process.supervise("consumer", consuming(&resources, &process, broker.clone()));
        }
        process.supervise_loop("gauges", gauges.run(process.health()));
        Ok(process.run().await)
    }
}
