//! Puts the parts of a service together, and runs them as one process.
//!
//! You describe your service with the `with_` methods of `Service`: its migrations, its stream, its
//! consumers and its routes. `Service::serve` then starts the HTTP servers, prepares the database,
//! starts the relay and the consumers, and supervises all of them until shutdown.

use std::fmt;
use std::mem::take;
use std::process::ExitCode;
use std::sync::Arc;

use axum::Router;
use clap::Parser;
use futures::FutureExt;
use futures::future::BoxFuture;
use outbox_core::config::Table;
use outbox_core::db::{ensure_migrated, preflight, with_db_timeout};
use outbox_core::telemetry::Health;
use outbox_core::{
    BoxError, Broker, Handlers, LossScope, Outbox, Repairer, Runtime, RuntimeConfig, SetupError,
    StreamSpec, Subscription,
};
use sqlx::PgPool;
use sqlx::migrate::Migrator;
use tokio_util::sync::CancellationToken;
use utoipa_axum::router::OpenApiRouter;

use crate::config::{self, Invocation, MigrateArgs, ServiceConfig, Switch};
use crate::db::migrate::{migrate, migrate_command};
use crate::db::pool::Pools;
use crate::db::shrink::shrink_loop;
use crate::health::{PROBE, SIGNING_KEYS, check_health};
use crate::http::WriteTasks;
use crate::http::admin::{Program, admin, public_readiness};
use crate::http::auth::Issuer;
use crate::http::load_shed::LoadShed;
use crate::http::middleware::with_middleware;
use crate::http::probe::probe_loop;
use crate::http::routes::{Access, Routes};
use crate::http::server::bind;
use crate::start::{StartError, run_program};
use crate::supervisor::{Supervisor, retry_setup};
use crate::telemetry;
use crate::telemetry::traces::trace_link;

/// What the routes, handlers and tasks of a service share. The function with which you build each
/// of them receives this state.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct AppState {
    /// The pool for reads, and for single statements of handlers. A route takes its connection with
    /// [`outbox_core::acquire`].
    pub db: PgPool,
    /// Begins the transactions that change data and append events.
    pub outbox: Outbox,
    /// Runs a write to its end even if the client disconnects: see [`crate::http::run_detached`].
    pub tasks: WriteTasks,
    /// The health of the service's components, as `/health/status` shows it.
    pub health: Health,
}

impl AppState {
    fn new(service: &Service, pools: &Pools, process: &Supervisor, config: &ServiceConfig) -> Self {
        Self {
            db: pools.shared.clone(),
            outbox: pools
                .outbox(service.transaction_settings)
                .with_telemetry(process.health(), trace_link())
                .for_requests(pools.limits.writes, config.database.database_lock_timeout),
            tasks: WriteTasks {
                tracker: process.writes(),
                limit: LoadShed::new(pools.limits.writes),
                response_timeout: config.http.http_response_timeout,
            },
            health: process.health(),
        }
    }
}

type Factory<T> = Box<dyn FnOnce(&AppState) -> T + Send>;
type Task = Box<dyn FnOnce(&AppState, CancellationToken) -> BoxFuture<'static, ()> + Send>;
type AddLayers = Box<dyn FnOnce(Router, &AppState) -> Router + Send>;
type AddRepairer = Box<dyn FnOnce(Runtime) -> Runtime + Send>;
type Probe = Arc<dyn Fn(AppState) -> BoxFuture<'static, Result<(), BoxError>> + Send + Sync>;

/// Builds and runs a service. The stream, the consumers and the routes are each optional, so a
/// service may, for example, only consume events.
#[must_use]
pub struct Service {
    name: &'static str,
    version: &'static str,
    migrations: Migrator,
    /// More than one is a mistake, which the start reports.
    streams: Vec<StreamSpec>,
    consumers: Vec<(Subscription, Factory<Handlers>)>,
    timeouts: Vec<Factory<Handlers>>,
    repairers: Vec<AddRepairer>,
    loss_scope: LossScope,
    transaction_settings: &'static [(&'static str, &'static str)],
    tasks: Vec<(&'static str, Task)>,
    tables: Vec<Table>,
    routes: Vec<(Access, Factory<OpenApiRouter>)>,
    outer_layers: Vec<AddLayers>,
    probe: Probe,
}

impl fmt::Debug for Service {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Service")
            .field("name", &self.name)
            .field("version", &self.version)
            .field("streams", &self.streams)
            .finish_non_exhaustive()
    }
}

impl Service {
    /// Creates a service that does nothing yet. The broker and the database know the service by
    /// `name`. The service logs `version` at its start, and exports the version as a metric.
    pub fn new(name: &'static str, version: &'static str) -> Self {
        Self {
            name,
            version,
            migrations: Migrator::with_migrations(Vec::new()),
            streams: Vec::new(),
            consumers: Vec::new(),
            timeouts: Vec::new(),
            repairers: Vec::new(),
            loss_scope: LossScope::default(),
            transaction_settings: &[],
            tasks: Vec::new(),
            tables: Vec::new(),
            routes: Vec::new(),
            outer_layers: Vec::new(),
            probe: Arc::new(|_| async { Ok(()) }.boxed()),
        }
    }

    /// Sets the migrations of your own tables. A second call replaces the first.
    ///
    /// An older release ignores the migrations that it does not know, and keeps running on the
    /// migrated database. So drop a column only when no running release uses that column.
    pub fn with_migrations(self, mut migrations: Migrator) -> Self {
        migrations.set_ignore_missing(true);
        Self { migrations, ..self }
    }

    /// Publishes the service's outbox to `stream`. No other service may publish to that stream. An
    /// outbox has one stream, so the service refuses to start if you call this method twice.
    pub fn with_stream(mut self, stream: StreamSpec) -> Self {
        self.streams.push(stream);
        self
    }

    /// Consumes the stream of `subscription`, and passes the events to `handlers`. You can call
    /// this method several times, but give each subscription a durable name of its own.
    pub fn with_consumer(
        mut self,
        subscription: Subscription,
        handlers: impl FnOnce(&AppState) -> Handlers + Send + 'static,
    ) -> Self {
        self.consumers.push((subscription, Box::new(handlers)));
        self
    }

    /// Passes the service's due [`timeouts`](outbox_core::timeouts) to `handlers`. Pass all of
    /// them together, because the service refuses to start if you call this method twice.
    pub fn with_timeouts(
        mut self,
        handlers: impl FnOnce(&AppState) -> Handlers + Send + 'static,
    ) -> Self {
        self.timeouts.push(Box::new(handlers));
        self
    }

    /// Lets `repairer` bring back rows that a failover or a restore of the database has lost. With
    /// two repairers for the same aggregate type, the service refuses to start.
    pub fn with_repairer(mut self, repairer: impl Repairer) -> Self {
        self.repairers
            .push(Box::new(|runtime| runtime.with_repairer(repairer)));
        self
    }

    /// Chooses which writes are refused while rows that a failover or a restore has lost are not
    /// back yet.
    pub fn with_loss_scope(self, loss_scope: LossScope) -> Self {
        Self { loss_scope, ..self }
    }

    /// Gives these PostgreSQL settings to each transaction of [`AppState::outbox`], of a handler and of
    /// a repairer, as [`Outbox::with_settings`] does. A second call replaces the first.
    pub fn with_transaction_settings(mut self, settings: &'static [(&str, &str)]) -> Self {
        self.transaction_settings = settings;
        self
    }

    /// Runs a background task of your own, under the name `name`.
    ///
    /// The task must run until its token is cancelled. If the task ends earlier, the whole service
    /// shuts down.
    ///
    /// Every instance of the service runs the task, so two instances may pick the same row. Lock
    /// each row before you change it, and check the row's state again under the lock.
    pub fn with_task<F: Future<Output = ()> + Send + 'static>(
        mut self,
        name: &'static str,
        task: impl FnOnce(&AppState, CancellationToken) -> F + Send + 'static,
    ) -> Self {
        self.tasks.push((
            name,
            Box::new(|state, shutdown| task(state, shutdown).boxed()),
        ));
        self
    }

    /// Lets retention delete the old rows of a table of your own.
    pub fn with_retention(mut self, table: Table) -> Self {
        self.tables.push(table);
        self
    }

    /// Serves these routes at `HTTP_ADDR`, with `/openapi.json` and Swagger UI at `/docs`.
    ///
    /// Each call adds its routes, as in `.with_routes(api).with_routes(webhooks)`. The title of the
    /// OpenAPI document comes from the first call. If two calls have the same method and path, axum
    /// panics at the start.
    ///
    /// Unless `HTTP_ADDR` is a loopback address, a service with routes starts only with `OIDC_ISSUER`
    /// or with `ALLOW_ANONYMOUS=true`. A response gets `Cache-Control: no-store`, unless your route
    /// sets that header itself.
    ///
    /// A layer on your router runs after the check of the bearer token. As in plain axum, `layer` also
    /// wraps the response to an unknown path, so add a guard with `route_layer`. Behind a load balancer,
    /// `ConnectInfo<SocketAddr>` has the load balancer's address.
    pub fn with_routes(
        mut self,
        routes: impl FnOnce(&AppState) -> OpenApiRouter + Send + 'static,
    ) -> Self {
        self.routes.push((Access::Protected, Box::new(routes)));
        self
    }

    /// Serves these routes as [`with_routes`](Self::with_routes) does, but to everybody, even if
    /// `OIDC_ISSUER` is set.
    ///
    /// Only the methods that this router has are public. For example, you can add `GET /items` here,
    /// and `POST /items` with `with_routes`. If this router has a fallback, that is public too.
    /// axum panics at the start if two of your routers have a fallback.
    ///
    /// A cache may store the successful response to a request without the header `Authorization`.
    pub fn with_public_routes(
        mut self,
        routes: impl FnOnce(&AppState) -> OpenApiRouter + Send + 'static,
    ) -> Self {
        self.routes.push((Access::Public, Box::new(routes)));
        self
    }

    /// Puts tower layers of your own around the whole API, as in
    /// `.with_outer_layers(|api, _| api.layer(cors))`. A later call wraps the earlier ones.
    ///
    /// These layers run outside authentication and our other middleware, so they see requests without
    /// a token, and responses such as 401 and 503. They do not see `/health/ready`, because a rate
    /// limit must not make the instance look unready.
    ///
    /// A CORS layer belongs here, because a browser's preflight request has no token, and a page can
    /// read a 401 or a 503 only if that response has the CORS headers. That holds for public routes
    /// too, because the preflight request for a path that both routers have goes to the protected one.
    /// Depend on tower-http 0.7 with its feature `cors`, and copy `allow_origin` from
    /// `support/notes-app/src/main.rs`.
    ///
    /// A response that such a layer makes itself has no metric, no request id and no span.
    ///
    /// Add no route here, because that route would have no authentication, no limit and no timeout.
    pub fn with_outer_layers(
        mut self,
        add_layers: impl FnOnce(Router, &AppState) -> Router + Send + 'static,
    ) -> Self {
        self.outer_layers.push(Box::new(add_layers));
        self
    }

    /// Sets a probe that tells whether the service can serve requests. `probe` should do the work
    /// of a typical request, and then roll back. A service has one probe, so a second call replaces
    /// the first. A service without routes runs no probe.
    ///
    /// A new instance runs the probe at its start, and is unready until the probe has passed once.
    /// Later, the probe runs every second while requests fail. If the probe then fails for three
    /// seconds, the instance is unready until the probe passes again. Connections that are all in
    /// use do not count as a failure.
    ///
    /// If the write barrier or the database's connection limit keeps the probe from running, a new
    /// instance gets ready all the same, because it can still serve some requests.
    pub fn with_readiness_probe<F>(
        self,
        probe: impl Fn(AppState) -> F + Send + Sync + 'static,
    ) -> Self
    where
        F: Future<Output = Result<(), BoxError>> + Send + 'static,
    {
        Self {
            probe: Arc::new(move |state| probe(state).boxed()),
            ..self
        }
    }

    /// Runs the program, and returns its exit code. Call this from `main`.
    ///
    /// The commands `migrate` and `health` read only their own settings, so they also work where a
    /// required setting of yours is not set. In every other case, `run` parses your settings `C`
    /// and calls `start`. There you add what depends on the settings, and call
    /// [`serve`](Self::serve). Add the migrations and the stream before `run`, because `migrate`
    /// needs both and does not call `start`.
    ///
    /// # Examples
    ///
    /// ```no_run
    /// use service_kit::Service;
    ///
    /// #[derive(clap::Parser)]
    /// struct Config {
    ///     #[command(flatten)]
    ///     service: service_kit::config::ServiceConfig,
    ///     // The URL may have a password, which `--help` would print.
    ///     #[arg(long, env, hide_env_values = true)]
    ///     mail_url: String,
    /// }
    ///
    /// fn main() -> std::process::ExitCode {
    ///     Service::new("mail-service", "1.0.0").run(async |service, config: Config| {
    ///         // Add your consumers here, and give their handlers `config.mail_url`.
    ///         service.serve(config.service).await
    ///     })
    /// }
    /// ```
    pub fn run<C: Parser>(
        self,
        start: impl AsyncFnOnce(Self, C) -> Result<ExitCode, StartError>,
    ) -> ExitCode {
        let name = self.name;
        let program = C::command();
        let words: Vec<_> = std::env::args_os().collect();
        match Invocation::parse(&program, &words) {
            Ok(Invocation::Migrate(args)) => run_program(name, self.migrate(args)),
            Ok(Invocation::Health(args)) => {
                run_program(name, check_health(args.admin_addr).map(Ok))
            }
            Ok(Invocation::Other) => run_program(name, start(self, config::read())),
            Err(error) => config::exit_with(&program, &error),
        }
    }

    async fn migrate(self, args: MigrateArgs) -> Result<ExitCode, StartError> {
        let _telemetry = telemetry::start(&args.process, self.name)?;
        let pools = Pools::new(&args.database, self.name)?;
        migrate_command(&pools.background, &self.migrations, self.stream()?).await
    }

    fn stream(&self) -> Result<Option<&StreamSpec>, StartError> {
        if self.streams.len() > 1 {
            let problem = "is called twice, but an outbox has one stream";
            return Err(StartError::setting("Service::with_stream", problem));
        }
        Ok(self.streams.first())
    }

    /// Starts all parts of the service, and runs them until SIGTERM or SIGINT arrives, or until one
    /// of the tasks ends. Returns the exit code of the process.
    ///
    /// Fails if the service cannot start, for example because a setting is invalid.
    ///
    /// # Your own subscriber or panic hook
    ///
    /// If `main` has installed a tracing subscriber, the service keeps it, and warns that its own
    /// settings for logs and traces have no effect.
    ///
    /// If `main` has installed only a panic hook, the service prints the message of each panic, and
    /// then calls your hook, to which it leaves the backtrace. A hook that prints too, as Sentry's
    /// does, repeats the message, and blocks while nobody reads the log. Each blocked panic keeps
    /// its thread and whatever it holds, such as a transaction, so many of them stop the service.
    /// Rust's default hook also holds the lock that every backtrace needs, and with
    /// `RUST_BACKTRACE=1`, anyhow takes a backtrace for each error. So if you set that variable,
    /// also set `RUST_LIB_BACKTRACE=0`.
    pub async fn serve(mut self, config: ServiceConfig) -> Result<ExitCode, StartError> {
        // A command such as `migrate` arrives here only if `main` did not call `run`. If we ignored
        // the command, a migration job would start to serve, and would never end.
        if config.command.is_some() {
            return Err(StartError::setting("the command", "needs Service::run"));
        }
        config.check()?;
        if !self.routes.is_empty() {
            config.check_access()?;
        }
        let _telemetry = telemetry::start(&config.process, self.name)?;
        let pools = Pools::new(&config.database, self.name)?;
        let settings = self.runtime_config(&config, &pools)?;
        let broker = config.broker.connect(self.name).await?;

        let mut process = Supervisor::new(&config.process);
        process.announce(self.name, self.version);
        process.supervise_loop("connections", shrink_loop(pools.clone()));
        let state = AppState::new(&self, &pools, &process, &config);

        // The servers start first, so that the health routes can say what the next steps wait for.
        let admin = serve_admin(&process, &config, &pools, &broker).await?;
        self.serve_api(&mut process, &config, &pools, &state, admin)
            .await?;

        let stream = self.stream()?;
        let prepare = || prepare_database(&state.db, &self.migrations, stream, config.migrate);
        let Some(()) = retry_setup(&process, prepare).await? else {
            return Ok(ExitCode::SUCCESS);
        };

        let outbox = state.outbox.with_connection_limit(pools.limits.handlers);
        let runtime = self.add_to(Runtime::new(outbox, broker, settings), &config, &state);
        let Some(()) = retry_setup(&process, || runtime.register()).await? else {
            return Ok(ExitCode::SUCCESS);
        };

        for (name, task) in runtime.into_tasks(&process.shutdown())? {
            process.supervise(name, task);
        }
        for (name, task) in self.tasks {
            process.supervise(name, task(&state, process.shutdown()));
        }
        Ok(process.run().await)
    }

    fn runtime_config(
        &self,
        config: &ServiceConfig,
        pools: &Pools,
    ) -> Result<RuntimeConfig, StartError> {
        let mut settings = RuntimeConfig::default();
        // Without a stream no relay runs, so RELAY=cdc needs no REPLICATION_URL.
        if self.stream()?.is_some() {
            settings.mode = config.relaying.mode(config.relay)?;
        }
        settings.relay = config.relaying.config();
        settings.stream = config.stream.config();
        settings.consumer = config.consumer.config();
        settings.background_pool = Some(pools.background.clone());
        settings.retention = config.consumer.retention.config();
        settings.tables = self.tables.clone();
        settings.loss_scope = self.loss_scope;
        Ok(settings)
    }

    /// Serves the routes at `HTTP_ADDR`, and starts the readiness probe. A service without routes
    /// needs neither.
    async fn serve_api(
        &mut self,
        process: &mut Supervisor,
        config: &ServiceConfig,
        pools: &Pools,
        state: &AppState,
        admin: Router,
    ) -> Result<(), StartError> {
        if self.routes.is_empty() {
            return Ok(());
        }
        let routers = take(&mut self.routes)
            .into_iter()
            .map(|(access, routes)| (access, routes(state)));
        let issuer = start_issuer(process, config)?;
        let mut router = with_middleware(
            Routes::new(routers, issuer.is_some()),
            process.health(),
            &config.http,
            state.db.clone(),
            pools.limits.reads,
            issuer,
        );
        for add_layers in take(&mut self.outer_layers) {
            router = add_layers(router, state);
        }
        process.serve(
            "http",
            bind("HTTP_ADDR", config.http_addr).await?,
            // In this order, `merge` keeps the fallback that has the middleware.
            public_readiness(admin).merge(router),
            config.shutdown_drain,
            config.http.http_idle_timeout,
        );

        process.health().fail(PROBE, "has not passed yet");
        let probe = Arc::clone(&self.probe);
        // Behind the requests' limit, the probe would fail whenever their connections are all busy.
        let state = AppState {
            outbox: state.outbox.with_connection_limit(1),
            ..state.clone()
        };
        let probe = move || probe(state.clone());
        process.supervise_loop("probe", probe_loop(probe, pools.clone(), process.health()));
        Ok(())
    }

    /// Hands the stream, the repairers and the handlers over to `runtime`.
    fn add_to(
        &mut self,
        mut runtime: Runtime,
        config: &ServiceConfig,
        state: &AppState,
    ) -> Runtime {
        if let Some(stream) = self.streams.pop() {
            runtime = runtime.with_stream(stream);
        }
        for add_repairer in take(&mut self.repairers) {
            runtime = add_repairer(runtime);
        }
        for handlers in take(&mut self.timeouts) {
            runtime = runtime.with_timeouts(handlers(state));
        }
        for (subscription, handlers) in take(&mut self.consumers) {
            let subscription = match config.consumer.consumer_start {
                Some(start) => subscription.starting_at(start),
                None => subscription,
            };
            runtime = runtime.with_consumer(subscription, handlers(state));
        }
        runtime
    }
}

/// Serves the health checks and the metrics at `ADMIN_ADDR`, and returns those routes.
async fn serve_admin(
    process: &Supervisor,
    config: &ServiceConfig,
    pools: &Pools,
    broker: &Broker,
) -> Result<Router, StartError> {
    let broker = Arc::new(broker.clone().into());
    let routes = admin(
        Program::Service,
        process.health(),
        pools.shared.clone(),
        pools.background.clone(),
        broker,
    );
    process.serve_admin(bind("ADMIN_ADDR", config.admin_addr).await?, routes.clone());
    Ok(routes)
}

/// Starts to fetch the keys with which bearer tokens are verified. Returns `None` if the service
/// runs without authentication.
fn start_issuer(
    process: &mut Supervisor,
    config: &ServiceConfig,
) -> Result<Option<Arc<Issuer>>, StartError> {
    let (Some(url), Some(audience)) = (&config.oidc_issuer, &config.oidc_audience) else {
        tracing::warn!("OIDC_ISSUER is not set: anyone can read and change all data");
        return Ok(None);
    };
    let issuer = Issuer::new(url.clone(), audience.clone(), config.oidc_jwks_url.clone())?;
    // Without keys, this instance can serve nobody. If it were ready, a release with a mistyped
    // issuer would replace the instances that work.
    let reason = format!("none yet from the OIDC issuer {url}");
    process.health().fail(SIGNING_KEYS, reason);
    process.supervise_loop("jwks", issuer.clone().refresh_loop(process.health()));
    Ok(Some(issuer))
}

/// Checks that the guarantees can hold on this database, and that its schema is up to date.
async fn prepare_database(
    db: &PgPool,
    migrations: &Migrator,
    stream: Option<&StreamSpec>,
    may_migrate: Switch,
) -> Result<(), SetupError> {
    with_db_timeout(preflight(db, stream)).await?;
    match may_migrate {
        Switch::On => migrate(db, migrations).await,
        Switch::Off => with_db_timeout(ensure_migrated(db, migrations)).await,
    }
}
