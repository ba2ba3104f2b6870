//! A consumer's database, and the ways to run a consumer on it.

use std::sync::atomic::Ordering;
use std::time::Duration;

use futures::FutureExt;
use outbox_core::config::{Backoff, ConsumerConfig};
use outbox_core::consumer::Consumer;
use outbox_core::nats::WireMessage;
use outbox_core::{
    CallLimits, Handlers, Outcome, Runtime, RuntimeConfig, StreamSpec, Subscription,
};
use sqlx::PgPool;
use test_support::sql::run;
use test_support::things::{TestOutbox, WAIT_TIMEOUT, broker, database};
use test_support::{Nats, Postgres, await_eq, eventually};
use tokio::task::JoinHandle;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::{Recorder, Transactions, lengthen_lock_timeouts};

pub struct Inbox {
    pub db: PgPool,
    pub subscription: Subscription,
    pub handler: Recorder,
    pub health: outbox_core::telemetry::Health,
    pub limits: CallLimits,
    pub transactions: Transactions,
}

impl Inbox {
    /// An inbox without a stream. No broker repeats a delivery here, so this inbox has
    /// [longer lock timeouts](lengthen_lock_timeouts).
    pub async fn new() -> Self {
        let inbox = Self::with_real_lock_timeouts().await;
        lengthen_lock_timeouts(&inbox.db, &["inbox_sequences", "effects"]).await;
        inbox
    }

    /// An inbox without a stream, for a test in which the consumer's lock timeouts play a part.
    pub async fn with_real_lock_timeouts() -> Self {
        Self::on(Postgres::shared().await.unwrap()).await
    }

    pub async fn on(postgres: &Postgres) -> Self {
        let name = StreamSpec {
            name: "NONE".into(),
            subject_prefix: "none".into(),
            source: "/things".into(),
        };
        Self::of(name, postgres).await
    }

    pub async fn subscribed_to(outbox: &TestOutbox) -> Self {
        Self::of(outbox.name.clone(), Postgres::shared().await.unwrap()).await
    }

    async fn of(stream: StreamSpec, postgres: &Postgres) -> Self {
        let db = database(postgres).await;
        let table = "CREATE TABLE effects (id bigserial PRIMARY KEY, event_id uuid, aggregate_id uuid, sequence bigint)";
        run(&db, table).await;
        let subscription = Subscription::new(stream, "test-service");
        Self {
            db,
            subscription,
            health: Default::default(),
            handler: Recorder::default(),
            limits: CallLimits::from_timeout(Duration::from_hours(1)).with_concurrency(100),
            transactions: Transactions::Own,
        }
    }

    pub fn with(self, transactions: Transactions) -> Self {
        Self {
            transactions,
            ..self
        }
    }

    pub fn consumer(&self) -> Consumer {
        self.consumer_with(|_| ())
    }

    pub fn consumer_with(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Consumer {
        Consumer::new(
            outbox_core::Outbox::new(self.db.clone()),
            self.subscription.clone(),
            self.handlers(),
            quick(settings),
        )
        .unwrap()
    }

    pub fn handlers(&self) -> Handlers {
        let handlers = Handlers::new()
            .on_external(self.handler.clone(), &self.limits)
            .ignoring(&["Ignored"]);
        self.transactions.apply_to(handlers)
    }

    /// Runs a consumer of the stream, with its reconciler, at the broker that all tests share.
    pub async fn run(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Running {
        Running::start(
            self.runtime(settings)
                .await
                .with_consumer(self.subscription.clone(), self.handlers()),
        )
    }

    /// An instance that consumes nothing yet.
    pub async fn runtime(&self, settings: impl FnOnce(&mut ConsumerConfig)) -> Runtime {
        let mut config = RuntimeConfig::default();
        config.consumer = quick(settings);
        let broker = broker(Nats::shared().await.unwrap(), "test-service").await;
        let outbox = outbox_core::Outbox::new(self.db.clone())
            .with_telemetry(self.health.clone(), Default::default());
        Runtime::new(outbox, broker, config)
    }

    pub fn set_dependency_down(&self, is_down: bool) {
        let flag = &self.handler.is_dependency_down;
        flag.store(is_down, Ordering::SeqCst);
    }

    pub fn calls(&self) -> usize {
        self.handler.calls.load(Ordering::SeqCst)
    }

    pub async fn await_calls(&self, expected: usize) {
        await_eq("the calls start", expected, async || self.calls()).await;
    }

    /// The sequences of an aggregate that took effect, in the order in which they did.
    pub async fn effects(&self, aggregate: Uuid) -> Vec<i64> {
        let query =
            sqlx::query_scalar("SELECT sequence FROM effects WHERE aggregate_id = $1 ORDER BY id");
        query.bind(aggregate).fetch_all(&self.db).await.unwrap()
    }

    /// Waits until exactly these sequences have taken effect, in this order.
    pub async fn await_effects(&self, sequences: &[&str]) {
        test_support::await_rows(
            &self.db,
            "SELECT sequence FROM effects ORDER BY id",
            sequences,
        )
        .await;
    }

    pub async fn await_effects_of(&self, aggregate: Uuid, expected: &[i64]) {
        let effects = async || self.effects(aggregate).await;
        await_eq("the events take effect", expected, effects).await;
    }

    /// Reason and attempts of each dead letter, oldest first.
    pub async fn dead_letters(&self) -> Vec<(String, i32)> {
        let query = sqlx::query_as(
            "SELECT reason, attempts FROM dead_letters ORDER BY dead_at, dead_letter_id",
        );
        query.fetch_all(&self.db).await.unwrap()
    }

    /// Aggregate's parked sequences with their reason and attempts.
    pub async fn parked(&self, aggregate: Uuid) -> Vec<(i64, String, i32)> {
        let query = sqlx::query_as(
            "SELECT aggregate_sequence, reason, attempts FROM parked_events WHERE aggregate_id = $1::text ORDER BY 1",
        );
        query.bind(aggregate).fetch_all(&self.db).await.unwrap()
    }
}

pub struct Running {
    stop: CancellationToken,
    task: JoinHandle<()>,
}

impl Running {
    pub fn start(runtime: Runtime) -> Self {
        let stop = CancellationToken::new();
        Self {
            task: tokio::spawn(runtime.run(stop.clone()).map(Result::unwrap)),
            stop,
        }
    }

    pub async fn stop(self) {
        self.stop.cancel();
        self.task.await.unwrap();
    }
}

/// Delivers messages that must each get an outcome.
pub async fn deliver(consumer: &Consumer, messages: &[WireMessage]) -> Vec<Outcome> {
    consumer.deliver(messages).await.unwrap()
}

/// Processes parked events until the aggregate has these effects.
pub async fn retry_until_applied(
    inbox: &Inbox,
    consumer: &Consumer,
    aggregate: Uuid,
    expected: &[i64],
) {
    eventually(WAIT_TIMEOUT, "the events take effect", async || {
        consumer.deliver_parked().await.unwrap();
        let effects = inbox.effects(aggregate).await;
        (effects == expected).ok_or(effects)
    })
    .await;
}

pub async fn retry_until_dead(inbox: &Inbox, consumer: &Consumer) {
    eventually(WAIT_TIMEOUT, "an event is a dead letter", async || {
        consumer.deliver_parked().await.unwrap();
        inbox.dead_letters().await.pop().ok_or(())
    })
    .await;
}

/// The default settings with waits short enough for a test.
pub fn quick(settings: impl FnOnce(&mut ConsumerConfig)) -> ConsumerConfig {
    let mut config = ConsumerConfig::default();
    config.backoff = Backoff {
        base: Duration::from_millis(10),
        max: Duration::from_millis(50),
    };
    settings(&mut config);
    config
}
