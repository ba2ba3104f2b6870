//! The entry point for the library's background work. The runtime runs the relay, the consumers,
//! recovery and retention together.
//!
//! You only say what your service publishes and consumes, and the runtime starts every task that
//! the guarantees need for that. If the database or the settings are not suitable, the runtime
//! refuses to start, and says why.

use std::collections::HashSet;
use std::fmt;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use sqlx::PgPool;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::{
    ConfigError, ConsumerConfig, RelayConfig, RelayMode, RetentionConfig, StreamConfig, Table,
    ensure,
};
use crate::consumer::releases::Registrations;
use crate::consumer::releases::new_name;
use crate::consumer::subscription::TIMEOUTS;
use crate::consumer::{Consumer, Handlers, Subscription};
use crate::db::background_pool;
use crate::db::migrate::{ensure_migrated, migrations};
use crate::db::preflight::{SetupError, preflight};
use crate::db::with_db_timeout;
use crate::db::write_source;
use crate::event::StreamSpec;
use crate::gauges::Gauges;
use crate::nats::broker::Broker;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;
use crate::outbox::admission::Decision;
use crate::rebuild::{RebuildCheck, WithoutEvents};
use crate::recovery::inbox::InboxCheck;
use crate::recovery::outbox::OutboxCheck;
use crate::recovery::peers::Peers;
use crate::recovery::repair::{LossScope, Repairer, Repairers};
use crate::recovery::stream::StreamCheck;
use crate::recovery::{Reconciler, SECOND_DATABASE, epoch};
use crate::relay::Relay;
use crate::relay::notify::forward_wakeups;
use crate::retention::Retention;
use crate::telemetry::health::Health;
use crate::timeouts;
use crate::util::sync::resume_panic;

/// The least time between two rounds of replacing the pools' connections. Without this pause the
/// rounds could follow each other without end, because new connections may fail in the same way.
const RECYCLE_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a [`Runtime`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RuntimeConfig {
    /// Where and how the relay runs.
    pub mode: RelayMode,
    /// The settings of the relay.
    pub relay: RelayConfig,
    /// The settings of the stream to which the service publishes.
    pub stream: StreamConfig,
    /// The settings that all consumers of this runtime use.
    pub consumer: ConsumerConfig,
    /// How long the outbox and the inbox keep the rows of finished work.
    pub retention: RetentionConfig,
    /// A separate pool for the relay and the periodic tasks, so that they still get a connection
    /// when requests and handlers have taken all the others. Two connections are enough. With
    /// `None`, [`Runtime::run`] opens such a pool itself, with the current connect options of the
    /// outbox's pool, and with that pool's hooks other than `after_release`. In that hook's place
    /// it closes a connection that no longer responds. If you rotate a password with
    /// `set_connect_options`, that pool follows within a second.
    pub background_pool: Option<PgPool>,
    /// Your own tables from which retention should delete old rows too.
    pub tables: Vec<Table>,
    /// Which writes fail after the database has lost published changes.
    pub loss_scope: LossScope,
    /// Leaves retention and the reconciliation of the outbox to another process. Set this in a
    /// separate relay whose database role may not insert or delete events.
    #[doc(hidden)]
    pub skip_maintenance: bool,
    /// Makes the runtime wait until the stream exists, and ignore [`stream`](Self::stream). Set
    /// this in a separate relay, so that only the service's settings decide how the stream is
    /// created.
    #[doc(hidden)]
    pub skip_stream_creation: bool,
}

/// The background work of one process. Each instance of your service runs its own runtime.
///
/// # Examples
///
/// ```
/// use outbox_core::{Broker, Handlers, Outbox, Runtime, RuntimeConfig, StreamSpec, Subscription};
/// use tokio_util::sync::CancellationToken;
///
/// async fn run(outbox: Outbox, handlers: Handlers, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let broker = Broker::connect("nats://localhost:4222", "shipping").await?;
///     let parcels = StreamSpec {
///         name: "PARCELS".into(),
///         subject_prefix: "parcels".into(),
///         source: "/shipping".into(),
///     };
///     let orders = StreamSpec {
///         name: "ORDERS".into(),
///         subject_prefix: "orders".into(),
///         source: "/order-service".into(),
///     };
///     Runtime::new(outbox, broker, RuntimeConfig::default())
///         .with_stream(parcels)
///         .with_consumer(Subscription::new(orders, "shipping"), handlers)
///         .run(shutdown)
///         .await?;
///     Ok(())
/// }
/// ```
#[must_use]
pub struct Runtime {
    outbox: Outbox,
    broker: Broker,
    config: RuntimeConfig,
    stream: Option<StreamSpec>,
    subscriptions: Vec<(Subscription, Handlers)>,
    timeouts: Option<Handlers>,
    repairers: Repairers,
    /// The first call of a `with_` method that must not have been repeated. The start reports it.
    repeated_call: Option<ConfigError>,
}

impl fmt::Debug for Runtime {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Runtime")
            .field("stream", &self.stream)
            .field("subscriptions", &self.subscriptions)
            .field("timeouts", &self.timeouts)
            .finish_non_exhaustive()
    }
}

/// A background task and its name. No task should end before the shutdown, so if a task does end,
/// stop the other tasks and report the name.
pub type Task = (&'static str, BoxFuture<'static, ()>);

impl Runtime {
    /// Returns a runtime that neither publishes nor consumes yet.
    ///
    /// From this call on, [`Outbox::begin`] waits until the runtime has made sure that the running
    /// instances of your service use the same database. So the runtime must be running before your
    /// service can write.
    pub fn new(outbox: Outbox, broker: Broker, config: RuntimeConfig) -> Self {
        outbox.admission.set(Decision::Pending);
        outbox.health.fail(SECOND_DATABASE, "not checked yet");
        Self {
            repairers: Repairers::new(&outbox),
            outbox,
            broker,
            config,
            stream: None,
            subscriptions: Vec::new(),
            timeouts: None,
            repeated_call: None,
        }
    }

    /// Makes the runtime publish the outbox's events to `stream`. An outbox has one stream, so the
    /// runtime refuses to start if you call this method twice.
    ///
    /// Whenever the database is new, has restarted or was restored, [`Outbox::begin`] then waits
    /// until the runtime has compared the outbox with the stream.
    pub fn with_stream(mut self, stream: StreamSpec) -> Self {
        let is_first = self.stream.is_none();
        self.stream.get_or_insert(stream);
        self.expect_first(
            is_first,
            "with_stream is called twice, but an outbox has one stream",
        )
    }

    /// Makes the runtime consume a stream, and pass its events to `handlers`. You can call this
    /// several times, but each subscription needs its own durable name.
    pub fn with_consumer(mut self, subscription: Subscription, handlers: Handlers) -> Self {
        self.subscriptions.push((subscription, handlers));
        self
    }

    /// Makes the runtime deliver the service's [`timeouts`] to `handlers`. Pass the handlers for all
    /// types of timeout together, because the runtime refuses to start if you call this method twice.
    pub fn with_timeouts(mut self, handlers: Handlers) -> Self {
        let is_first = self.timeouts.replace(handlers).is_none();
        self.expect_first(is_first, "register all timeout handlers together")
    }

    /// Lets `repairer` bring back the rows of its aggregate type after a failover or a restore has
    /// lost them. Call this once for each aggregate type: with two repairers for the same type, the
    /// runtime refuses to start.
    pub fn with_repairer<R: Repairer>(mut self, repairer: R) -> Self {
        let is_first = !self.repairers.has(R::AGGREGATE);
        self.repairers.add(repairer);
        let problem = format!("two repairers have the aggregate type {}", R::AGGREGATE);
        self.expect_first(is_first, &problem)
    }

    fn expect_first(mut self, is_first: bool, problem: &str) -> Self {
        self.repeated_call = self.repeated_call.or(ensure(is_first, problem).err());
        self
    }

    /// Runs until `shutdown` is cancelled, and then finishes the work in flight. Once the runtime
    /// has started, a failure of the database or the broker does not end it: the runtime reports
    /// the failure to the outbox's [`Health`], and keeps trying.
    ///
    /// # Errors
    /// At the start, this method fails if the database is unreachable, unsupported or not migrated,
    /// if the settings or the handlers are invalid, or if a subscription
    /// [looks renamed](Subscription::beside). The only later error is [`SetupError::TaskEnded`], which
    /// means that this library has a bug.
    ///
    /// # Panics
    /// Panics if one of the runtime's own tasks panics. A panic in your handler fails only the
    /// event that was being handled.
    pub async fn run(mut self, shutdown: CancellationToken) -> Result<(), SetupError> {
        let stop = shutdown.child_token();
        let mut tasks = Vec::new();
        // The start uses the derived pool too, because clients may be retrying already.
        let mut db = self.outbox.db.clone();
        if self.config.background_pool.is_none() {
            let derived = background_pool::derive(&db);
            let follow = background_pool::follow(db, derived.clone());
            tasks.push(loop_task("background pool", follow.boxed(), &stop));
            self.config.background_pool = Some(derived.clone());
            db = derived;
        }
        with_db_timeout(preflight(&db, self.stream.as_ref())).await?;
        self.register_in(&db).await?;
        tasks.extend(self.into_tasks(&stop)?);
        let mut tasks: JoinSet<&'static str> = tasks
            .into_iter()
            .map(|(name, task)| task.map(move |()| name))
            .collect();
        let first_to_end = tasks.join_next().await.map(resume_panic);
        let result = match first_to_end {
            Some(name) if !shutdown.is_cancelled() => Err(SetupError::TaskEnded(name)),
            _ => Ok(()),
        };
        stop.cancel();
        tasks.join_all().await;
        result
    }

    /// Checks that the migrations have run, and records what the service publishes and consumes.
    #[doc(hidden)]
    pub async fn register(&self) -> Result<(), SetupError> {
        self.register_in(&self.outbox.db).await
    }

    async fn register_in(&self, db: &PgPool) -> Result<(), SetupError> {
        // Fail before the database records a stream or a release that you may not have meant.
        if let Some(error) = &self.repeated_call {
            return Err(error.clone().into());
        }
        for (subscription, handlers) in &self.subscriptions {
            subscription.check(handlers)?;
        }
        with_db_timeout(async {
            ensure_migrated(db, &migrations()).await?;
            let subscriptions = self
                .subscriptions
                .iter()
                .map(|(subscription, _)| subscription);
            new_name::check(db, &Vec::from_iter(subscriptions)).await?;
            if let Some(stream) = &self.stream {
                write_source(db, stream).await?;
            }
            if self.stream.is_some() && !self.config.skip_maintenance {
                epoch::register(db, self.config.loss_scope, !self.repairers.is_empty()).await?;
            }
            Ok(Registrations::new(db.clone(), &self.subscriptions)
                .run_once()
                .await?)
        })
        .await
    }

    /// Returns the tasks that [`run`](Self::run) would start, for a program that supervises its
    /// tasks itself. Call [`preflight`] and [`register`](Self::register) first, as `run` does.
    /// Without a `background_pool`, all tasks use the outbox's pool.
    #[doc(hidden)]
    pub fn into_tasks(self, shutdown: &CancellationToken) -> Result<Vec<Task>, ConfigError> {
        let Self {
            outbox,
            broker,
            config,
            stream,
            subscriptions,
            timeouts,
            repairers,
            repeated_call: _,
        } = self;
        let Outbox { db, health, .. } = &outbox;
        let background =
            outbox.with_pool(config.background_pool.clone().unwrap_or_else(|| db.clone()));
        let mut peers = Peers::new(&background, broker.clone());
        let mut reconciler = Reconciler::new(background.clone(), broker.clone());
        let mut tasks = Vec::new();

        if let Some(stream) = stream {
            config.stream.check()?;
            peers.add(&stream.name, stream.service());
            let publish_timeout = config.relay.publish_timeout;
            let stream = if config.skip_stream_creation {
                OutboxStream::existing(broker.clone(), stream, publish_timeout)
            } else {
                OutboxStream::new(broker.clone(), stream, config.stream, publish_timeout)
            };
            if !config.skip_maintenance {
                let check = OutboxCheck::new(background.clone(), &stream, config.relay.lease);
                reconciler.add(check.with_repairers(repairers));
            }
            let relay = Relay::new(background.clone(), stream.clone(), config.relay)?;
            let local = (!matches!(config.mode, RelayMode::External)).then(|| relay.clone());
            let check = StreamCheck::new(background.db.clone(), stream, local);
            reconciler.add(check.with_health(background.health.clone()));
            tasks.push(relay_task(relay, config.mode, shutdown.clone()));
        }

        let mut pools = vec![("shared", db.clone())];
        pools.extend(config.background_pool.map(|pool| ("background", pool)));
        let mut gauges = Gauges::new(background.db.clone()).with_pools(pools.clone());
        let registrations = Registrations::new(background.db.clone(), &subscriptions);
        let mut durables = HashSet::new();
        if let Some(handlers) = timeouts {
            durables.insert(TIMEOUTS.to_owned());
            let dispatcher =
                timeouts::Dispatcher::new(outbox.clone(), handlers, config.consumer.clone())?;
            gauges = gauges.with_inbox(TIMEOUTS);
            tasks.push(("timeouts", dispatcher.run(shutdown.clone()).boxed()));
        }
        for (subscription, handlers) in subscriptions {
            let durable = &subscription.durable;
            ensure(
                durables.insert(durable.clone()),
                &format!("two consumers have the durable name {durable}"),
            )?;
            peers.add(&subscription.stream.name, durable);
            gauges = gauges.with_consumer(broker.clone(), subscription.clone());
            let is_projection = !subscription.projection_tables.is_empty();
            let handlers = if is_projection {
                handlers.wrap(|inner, _| Box::new(WithoutEvents(inner)))
            } else {
                handlers
            };
            let consumer = Consumer::new(
                outbox.clone(),
                subscription,
                handlers,
                config.consumer.clone(),
            )?;
            if is_projection {
                reconciler.add(RebuildCheck {
                    db: background.db.clone(),
                    broker: broker.clone(),
                    consumer: consumer.clone(),
                });
            }
            reconciler.add(InboxCheck::new(
                background.clone(),
                broker.clone(),
                consumer.clone(),
            ));
            let consume = consumer.run(broker.clone(), shutdown.clone());
            tasks.push(("consumer", consume.boxed()));
        }

        let mut add_loop = |name, work| tasks.push(loop_task(name, work, shutdown));
        if !config.skip_maintenance {
            let mut retention = Retention::new(background.db.clone(), &config.retention);
            for table in config.tables {
                retention = retention.with_table(table);
            }
            add_loop("retention", retention.run(health.clone()).boxed());
            // Also without handlers for timeouts, because a team may have forgotten `with_timeouts`.
            gauges = gauges.with_timeouts();
        }
        add_loop("registration", registrations.run(health.clone()).boxed());
        add_loop("peers", peers.run().boxed());
        add_loop("reconciler", reconciler.run().boxed());
        add_loop("gauges", gauges.run(health.clone()).boxed());
        add_loop(
            "pools",
            recycle_stale_connections(pools, health.clone()).boxed(),
        );
        Ok(tasks)
    }
}

/// Makes a task of an endless loop that has no work in flight to finish at the shutdown.
fn loop_task(
    name: &'static str,
    work: BoxFuture<'static, ()>,
    shutdown: &CancellationToken,
) -> Task {
    let until_shutdown = shutdown.clone().run_until_cancelled_owned(work);
    (name, until_shutdown.map(drop).boxed())
}

fn relay_task(relay: Relay, mode: RelayMode, shutdown: CancellationToken) -> Task {
    match mode {
        RelayMode::Polling => ("relay", relay.run(shutdown).boxed()),
        #[cfg(feature = "cdc")]
        RelayMode::Cdc(wal) => {
            let polling = relay.clone().run(shutdown.clone());
            (
                "relay",
                async move {
                    _ = tokio::join!(
                        polling,
                        crate::cdc::follower::follow(&relay, &wal, &shutdown)
                    )
                }
                .boxed(),
            )
        }
        RelayMode::External => (
            "wakeups",
            forward_wakeups(relay.outbox.db, relay.outbox.wakeup, shutdown).boxed(),
        ),
    }
}

/// Replaces the pools' connections whenever a task reports an error that only a new connection can
/// cure. There are two such errors:
///
/// - After a migration has changed a column's type, a cached statement fails for as long as its
///   connection lives.
/// - After a failover, a connection may be left on a read-only server, where every write fails.
async fn recycle_stale_connections(pools: Vec<(&str, PgPool)>, health: Health) {
    let mut errors = health.session_errors.subscribe();
    while errors.changed().await.is_ok() {
        for (_, pool) in &pools {
            // A pool hands out its idle connections in turn, so closing as many connections as the
            // pool holds reaches each idle connection.
            for _ in 0..pool.size() {
                let _ = timeout(RECYCLE_INTERVAL, async {
                    pool.acquire().await?.close().await
                })
                .await;
            }
        }
        sleep(RECYCLE_INTERVAL).await;
    }
}
