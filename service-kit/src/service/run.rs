//! Runs a `Service`: starts the HTTP servers, prepares the database, starts the relay and the
//! consumers, and supervises all of them until shutdown.

use std::mem::take;
use std::process::ExitCode;
use std::sync::Arc;

use axum::Router;
use clap::Parser;
use futures::FutureExt;
use outbox_core::db::{ensure_migrated, preflight, with_db_timeout};
use outbox_core::{Broker, Runtime, RuntimeConfig, SetupError, StreamSpec};
use sqlx::PgPool;
use sqlx::migrate::Migrator;

use super::{AppState, Service};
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
use crate::http::routes::Routes;
use crate::http::server::bind;
use crate::start::{StartError, run_program};
use crate::supervisor::{Supervisor, retry_setup};
use crate::telemetry;
use crate::telemetry::traces::trace_link;

impl Service {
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
