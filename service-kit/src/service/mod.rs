//! Describes a service, with the `with_` methods of `Service`: its migrations, its stream, its
//! consumers and its routes. The module `run` then runs those parts as one process.

mod run;

use std::fmt;
use std::sync::Arc;

use axum::Router;
use futures::FutureExt;
use futures::future::BoxFuture;
use outbox_core::config::Table;
use outbox_core::telemetry::Health;
use outbox_core::{
    BoxError, Handlers, LossScope, Outbox, Repairer, Runtime, StreamSpec, Subscription,
};
use sqlx::PgPool;
use sqlx::migrate::Migrator;
use tokio_util::sync::CancellationToken;
use utoipa_axum::router::OpenApiRouter;

use crate::http::WriteTasks;
use crate::http::routes::Access;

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
}
