//! The entry point: runs relay, consumers, recovery and retention together, or refuses with a
//! reason.

use std::collections::HashSet;
use std::time::Duration;

use futures::FutureExt;
use futures::future::BoxFuture;
use sqlx::PgPool;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::Table;
use crate::config::{
    ConsumerConfig, RelayConfig, RelayMode, RetentionConfig, StreamConfig, ensure,
};
use crate::consumer::registration::Registrations;
use crate::consumer::{Consumer, Handlers, Subscription};
use crate::db::migrate::{ensure_migrated, migrations};
use crate::db::preflight::{SetupError, preflight};
use crate::db::with_db_timeout;
use crate::db::write_source;
use crate::event::StreamSpec;
use crate::nats::broker::Broker;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;
use crate::recovery::Reconciler;
use crate::recovery::inbox::InboxCheck;
use crate::recovery::outbox::OutboxCheck;
use crate::recovery::peers::Peers;
use crate::recovery::rebuild::{RebuildCheck, WithoutEvents};
use crate::recovery::repair::{LossScope, Repairer, Repairers};
use crate::recovery::stream::StreamCheck;
use crate::relay::Relay;
use crate::relay::wakeup::forward_wakeups;
use crate::retention::Retention;
use crate::telemetry::gauges::Gauges;
use crate::telemetry::health::Health;
use crate::timeouts;
use crate::util::sync::resume_panic;

/// Pools are recycled at most once in this time, because new connections may fail in the same way.
const RECYCLE_INTERVAL: Duration = Duration::from_secs(1);

/// The settings of a [`Runtime`].
#[derive(Debug, Clone, Default)]
#[non_exhaustive]
pub struct RuntimeConfig {
    /// Where and how the relay runs.
    pub mode: RelayMode,
    /// The relay.
    pub relay: RelayConfig,
    /// The service's own stream.
    pub stream: StreamConfig,
    /// The consumers.
    pub consumer: ConsumerConfig,
    /// How long outbox and inbox keep finished work.
    pub retention: RetentionConfig,
    /// Separate connections for the relay and the periodic tasks, so that handlers cannot starve
    /// them. Two suffice.
    pub background_pool: Option<PgPool>,
    /// Tables of the application that retention cleans too.
    pub tables: Vec<Table>,
    /// Which writes fail after the database has lost published changes.
    pub loss_scope: LossScope,
    /// Leaves retention and the reconciliation of the outbox to another process, for a relay whose
    /// role may not insert or delete events.
    pub skip_maintenance: bool,
    /// Waits for the stream, and ignores [`stream`](Self::stream). Set this in a separate relay, so that
    /// only the service's settings decide how the stream is created.
    pub skip_stream_creation: bool,
}

/// The background work of one process. Each instance of a service runs its own.
///
/// # Examples
///
/// ```
/// use outbox_core::{Broker, Handlers, Outbox, Runtime, RuntimeConfig, StreamSpec, Subscription};
/// use tokio_util::sync::CancellationToken;
///
/// async fn run(outbox: Outbox, handlers: Handlers, shutdown: CancellationToken) -> anyhow::Result<()> {
///     let broker = Broker::connect("nats://localhost:4222", "shipping").await?;
///     let orders = StreamSpec::new("orders", "/order-service");
///     Runtime::new(outbox, broker, RuntimeConfig::default())
///         .publish(StreamSpec::new("parcels", "/shipping"))
///         .subscribe(Subscription::new(orders, "shipping"), handlers)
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
    timeouts: Vec<Handlers>,
    repairers: Repairers,
}

/// A named task. If one ends before the shutdown, it has logged why, and the others must stop too.
pub type Task = (&'static str, BoxFuture<'static, ()>);

impl Runtime {
    /// A runtime that neither publishes nor consumes yet.
    pub fn new(outbox: Outbox, broker: Broker, config: RuntimeConfig) -> Self {
        Self {
            repairers: Repairers::new(outbox.db.clone()),
            outbox,
            broker,
            config,
            stream: None,
            subscriptions: Vec::new(),
            timeouts: Vec::new(),
        }
    }

    /// Publishes the outbox to `stream`. From now on, [`Outbox::begin`] waits for the runtime
    /// whenever the database is new, has restarted or was restored.
    pub fn publish(self, stream: StreamSpec) -> Self {
        if !self.config.skip_maintenance {
            self.outbox.barrier.close();
        }
        Self {
            stream: Some(stream),
            ..self
        }
    }

    /// Consumes a stream. Each subscription needs a durable name of its own.
    pub fn subscribe(mut self, subscription: Subscription, handlers: Handlers) -> Self {
        self.subscriptions.push((subscription, handlers));
        self
    }

    /// Handles the service's [`timeouts`]. Call it once, with all their handlers.
    pub fn timeouts(mut self, handlers: Handlers) -> Self {
        self.timeouts.push(handlers);
        self
    }

    /// Lets `repairer` bring back the rows of its aggregate type after a failover or a restore has
    /// lost them. Call this once for each aggregate type.
    pub fn repair_with(mut self, repairer: impl Repairer) -> Self {
        self.repairers.add(repairer);
        self
    }

    /// Runs until `shutdown`, and then finishes the work in flight. Once started, it outlasts
    /// failures of database and broker, and reports them to the outbox's [`Health`].
    ///
    /// # Errors
    /// At the start: the database is unreachable, unsupported or not migrated, or the settings are
    /// invalid.
    ///
    /// # Panics
    /// If one of its tasks panics. A panic of a handler only fails its event.
    pub async fn run(self, shutdown: CancellationToken) -> Result<(), SetupError> {
        with_db_timeout(preflight(&self.outbox.db, self.stream.as_ref())).await?;
        self.register().await?;
        let stop = shutdown.child_token();
        let mut tasks: JoinSet<()> = self
            .into_tasks(&stop)?
            .into_iter()
            .map(|(_, task)| task)
            .collect();
        tasks.join_next().await.map(resume_panic);
        stop.cancel();
        tasks.join_all().await;
        Ok(())
    }

    /// Checks that the migrations have run, and records what the service publishes and consumes.
    pub async fn register(&self) -> Result<(), SetupError> {
        let db = &self.outbox.db;
        with_db_timeout(async {
            ensure_migrated(db, &migrations()).await?;
            if let Some(stream) = &self.stream {
                write_source(db, stream).await?;
                self.config.loss_scope.store(db).await?;
            }
            Ok(Registrations::new(db.clone(), &self.subscriptions)
                .run_once()
                .await?)
        })
        .await
    }

    /// The tasks of [`run`](Self::run), for a program with its own supervisor. Call [`preflight`]
    /// and [`register`](Self::register) first.
    pub fn into_tasks(
        self,
        shutdown: &CancellationToken,
    ) -> Result<Vec<Task>, crate::config::ConfigError> {
        let Self {
            outbox,
            broker,
            config,
            stream,
            subscriptions,
            timeouts,
            repairers,
        } = self;
        let Outbox { db, health, .. } = &outbox;
        let background =
            outbox.with_pool(config.background_pool.clone().unwrap_or_else(|| db.clone()));
        let mut peers = Peers::new(background.db.clone(), broker.clone(), health.clone());
        let mut reconciler = Reconciler::new(background.clone(), broker.clone(), peers.admission());
        let mut tasks = Vec::new();

        if let Some(stream) = stream {
            config.stream.check()?;
            peers.add(&stream.name, stream.service(), "");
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
            reconciler.add(StreamCheck::new(background.db.clone(), stream, local));
            tasks.push(relay_task(relay, config.mode, shutdown.clone()));
        }

        let mut pools = vec![("shared", db.clone())];
        pools.extend(config.background_pool.map(|pool| ("background", pool)));
        let mut gauges = Gauges::new(background.db.clone()).with_pools(pools.clone());
        let registrations = Registrations::new(background.db.clone(), &subscriptions);
        let mut durables = HashSet::new();
        for handlers in timeouts {
            ensure(
                durables.insert(timeouts::NAME.to_owned()),
                "register all timeout handlers together",
            )?;
            let dispatcher =
                timeouts::Dispatcher::new(outbox.clone(), handlers, config.consumer.clone())?;
            gauges = gauges.with_inbox(timeouts::NAME);
            tasks.push(("timeouts", dispatcher.run(shutdown.clone()).boxed()));
        }
        for (subscription, handlers) in subscriptions {
            let durable = &subscription.durable;
            ensure(
                durables.insert(durable.clone()),
                &format!("two consumers have the durable name {durable}"),
            )?;
            peers.add(&subscription.stream.name, durable, durable);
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
            let admitted = peers.admitted();
            let consume = consumer.run_after(admitted, broker.clone(), shutdown.clone());
            tasks.push(("consumer", consume.boxed()));
        }

        let mut add_loop = |name, work: BoxFuture<'static, ()>| {
            tasks.push((
                name,
                shutdown
                    .clone()
                    .run_until_cancelled_owned(work)
                    .map(drop)
                    .boxed(),
            ));
        };
        if !config.skip_maintenance {
            let mut retention = Retention::new(background.db.clone(), &config.retention);
            for table in config.tables {
                retention = retention.with_table(table);
            }
            add_loop("retention", retention.run(health.clone()).boxed());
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

/// After a migration has changed a column's type, a cached statement fails for as long as its
/// connection lives. So does a write in a session that a failover has left on a read-only server.
async fn recycle_stale_connections(pools: Vec<(&str, PgPool)>, health: Health) {
    let mut errors = health.session_errors.subscribe();
    while errors.changed().await.is_ok() {
        for (_, pool) in &pools {
            // A pool hands out its idle connections in turn.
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
