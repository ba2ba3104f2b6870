//! A dummy domain with an outbox and a stream, on real servers.

#![allow(missing_docs, reason = "a fixture")]

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::sync::OnceLock;
use std::time::Duration;

use async_nats::jetstream::consumer::PullConsumer;
use async_nats::jetstream::{self, stream};
use futures::TryStreamExt;
use outbox_core::cdc::WalConfig;
use outbox_core::config::{RelayConfig, RelayMode, StreamConfig};
use outbox_core::internal::StreamCheck;
use outbox_core::nats::{OutboxStream, WireMessage};
use outbox_core::relay::BatchReport;
use outbox_core::{
    Broker, DomainEvent, Envelope, EventContext, Outbox, Runtime, RuntimeConfig, StreamSpec,
    Transaction, Wakeup, append,
};
use serde::Serialize;
use serde_json::{Value, json};
use sqlx::postgres::{PgConnectOptions, PgPoolOptions};
use sqlx::{PgPool, Row};
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::sql::query_value;
use crate::{Nats, Postgres, await_count, eventually};

pub use crate::sql::run;
pub use crate::wait::WAIT_TIMEOUT;

#[derive(Debug, Serialize, serde::Deserialize)]
pub struct ThingHappened(pub Value);

impl DomainEvent for ThingHappened {
    const AGGREGATE: &'static str = "thing";
    const TYPE: &'static str = "ThingHappened";
}

pub fn context() -> EventContext {
    EventContext::new("a-test")
}

/// Begins a transaction of an outbox whose write barrier is open.
pub async fn begin(db: &PgPool) -> Transaction {
    Outbox::new(db.clone()).begin(&context()).await.unwrap()
}

pub async fn broker(nats: &Nats, name: &str) -> Broker {
    Broker::connect(nats.url(), name)
        .await
        .expect("the URL is good")
}

/// A database with the shared tables, and nothing else.
pub async fn database(postgres: &Postgres) -> PgPool {
    let migrate = async |db| Ok(outbox_core::db::migrations().run(&db).await?);
    let url = postgres.create_migrated("things", migrate).await;
    let url = url.expect("a database can be created");
    PgPoolOptions::new()
        .max_connections(20)
        .acquire_timeout(Duration::from_secs(10))
        .connect(&url)
        .await
        .expect("a pool can connect")
}

/// Superuser options for a replication connection.
pub fn replication(db: &PgPool) -> PgConnectOptions {
    db.connect_options().as_ref().clone()
}

/// An isolated outbox and stream.
#[derive(Debug)]
pub struct TestOutbox {
    pub db: PgPool,
    pub name: StreamSpec,
    pub jetstream: jetstream::Context,
    broker: Broker,
    replicas: usize,
}

/// An event's delivery state.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct State {
    pub is_published: bool,
    pub is_failed: bool,
    pub is_leased: bool,
    pub is_due: bool,
    pub attempts: i32,
    pub last_error: Option<String>,
}

impl TestOutbox {
    pub async fn new() -> Self {
        Self::on(Nats::shared().await.expect("there is a broker")).await
    }

    pub async fn on(nats: &Nats) -> Self {
        let outbox = Self::without_stream(nats).await;
        outbox
            .stream()
            .ensure()
            .await
            .expect("the stream can be created");
        outbox
    }

    pub async fn without_stream(nats: &Nats) -> Self {
        Self::at(Postgres::shared().await.expect("there is a database"), nats).await
    }

    /// An outbox on this server, without its stream.
    pub async fn at(postgres: &Postgres, nats: &Nats) -> Self {
        let db = database(postgres).await;
        let id = Uuid::new_v4().simple().to_string();
        let name = StreamSpec {
            name: format!("T{id}"),
            subject_prefix: format!("t{id}"),
            source: "/things".into(),
        };
        let broker = broker(nats, "things").await;
        eventually(WAIT_TIMEOUT, "the broker is connected", async || {
            broker.is_connected().ok_or(())
        })
        .await;
        let jetstream = nats.jetstream().await.expect("the broker responds");
        Self {
            db,
            name,
            jetstream,
            broker,
            replicas: nats.replicas(),
        }
    }

    pub fn stream(&self) -> OutboxStream {
        let timeout = Duration::from_secs(5);
        let mut config = StreamConfig::default();
        config.replicas = self.replicas;
        OutboxStream::new(self.broker.clone(), self.name.clone(), config, timeout)
    }

    /// The stream, as the broker's client has it.
    pub async fn broker_stream(&self) -> stream::Stream {
        self.jetstream.get_stream(&self.name.name).await.unwrap()
    }

    pub async fn delete_stream(&self) {
        self.jetstream.delete_stream(&self.name.name).await.unwrap();
    }

    pub fn relay(&self) -> TestRelay {
        self.relay_with(|_| ())
    }

    /// A relay with a short poll interval.
    pub fn quick_relay(&self) -> TestRelay {
        self.relay_with(|config| config.poll_max = Duration::from_millis(50))
    }

    pub fn relay_with(&self, settings: impl FnOnce(&mut RelayConfig)) -> TestRelay {
        let mut config = RelayConfig::default();
        settings(&mut config);
        let relay = TestRelay::new(self.db.clone(), self.stream(), config);
        if crate::relay_is_cdc() {
            relay.with_wal(WalConfig::new(replication(&self.db)))
        } else {
            relay
        }
    }

    /// Appends an event in a transaction of its own.
    pub async fn append(&self, aggregate: Uuid, sequence: i64) -> Uuid {
        self.append_payload(aggregate, sequence, json!({"sequence": sequence}))
            .await
    }

    pub async fn append_payload(&self, id: Uuid, sequence: i64, payload: Value) -> Uuid {
        let mut tx = self.db.begin().await.unwrap();
        let event = ThingHappened(payload);
        let id = append(&mut tx, id, sequence, &event, &context())
            .await
            .unwrap();
        tx.commit().await.unwrap();
        id
    }

    /// Inserts events without the validation of [`append`].
    pub async fn insert(&self, aggregate: Uuid, sequences: RangeInclusive<i64>, event_type: &str) {
        let insert = "
            WITH event AS (
                INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence,
                                           event_type, event_version, payload, headers)
                SELECT gen_random_uuid(), 'thing', $1, sequence, $4, 1, '{}', '{\"correlationid\": \"a-test\"}'
                FROM generate_series($2::bigint, $3::bigint) AS sequence
                RETURNING *
            )
            INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at)
            SELECT event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at FROM event";
        let (first, last) = sequences.into_inner();
        let query = sqlx::query(insert)
            .bind(aggregate)
            .bind(first)
            .bind(last)
            .bind(event_type);
        query.execute(&self.db).await.unwrap();
    }

    /// Leases an event to a worker that never releases it.
    pub async fn lease_to_a_frozen_relay(&self, aggregate: Uuid, sequence: i64, lease: &str) {
        let leased = sqlx::query(
            "UPDATE outbox_deliveries SET locked_by = 'frozen', lease_id = gen_random_uuid(), lock_until = now() + $3::text::interval
             WHERE aggregate_id = $1::text AND aggregate_sequence = $2",
        );
        leased
            .bind(aggregate)
            .bind(sequence)
            .bind(lease)
            .execute(&self.db)
            .await
            .unwrap();
    }

    pub async fn messages(&self) -> Vec<WireMessage> {
        messages(&self.jetstream, &self.name.name).await
    }

    /// The stream's messages, decoded.
    pub async fn published(&self) -> Vec<Envelope> {
        self.messages()
            .await
            .iter()
            .map(|message| Envelope::read(message).expect("what a relay sends can be read"))
            .collect()
    }

    /// The sequences of one aggregate, as they stand in the stream.
    pub async fn published_of(&self, aggregate: Uuid) -> Vec<i64> {
        let published = self.published().await;
        published
            .iter()
            .filter(|e| e.aggregate.key == aggregate.to_string())
            .map(|e| e.sequence)
            .collect()
    }

    pub async fn state(&self, aggregate: Uuid, sequence: i64) -> State {
        let row = sqlx::query(
            "SELECT published_at IS NOT NULL, failed_at IS NOT NULL, coalesce(lock_until > now(), false),
                    next_attempt_at <= now(), attempts, last_error
             FROM outbox_deliveries WHERE aggregate_id = $1::text AND aggregate_sequence = $2",
        );
        let row = row
            .bind(aggregate)
            .bind(sequence)
            .fetch_one(&self.db)
            .await
            .unwrap();
        State {
            is_published: row.get(0),
            is_failed: row.get(1),
            is_leased: row.get(2),
            is_due: row.get(3),
            attempts: row.get(4),
            last_error: row.get(5),
        }
    }

    /// Every delivery row, as text.
    pub async fn rows(&self) -> Vec<String> {
        let rows = sqlx::query_scalar(
            "SELECT delivery::text FROM outbox_deliveries delivery ORDER BY event_id",
        );
        rows.fetch_all(&self.db).await.unwrap()
    }

    pub async fn count(&self, condition: &'static str) -> i64 {
        count(&self.db, condition).await
    }

    pub async fn await_all_published(&self) {
        let unpublished = "SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL";
        await_count(&self.db, unpublished, 0).await;
    }
}

/// A relay that a test either steps or runs.
#[derive(Debug)]
pub struct TestRelay {
    pub inner: outbox_core::relay::Relay,
    stream: OutboxStream,
    config: RuntimeConfig,
    check: OnceLock<StreamCheck>,
}

impl TestRelay {
    pub fn new(db: PgPool, stream: OutboxStream, relay: RelayConfig) -> Self {
        let inner = outbox_core::relay::Relay::new(
            outbox_core::Outbox::new(db),
            stream.clone(),
            relay.clone(),
        )
        .unwrap();
        let mut config = RuntimeConfig::default();
        config.relay = relay;
        config.skip_maintenance = true;
        Self {
            inner,
            stream,
            config,
            check: OnceLock::new(),
        }
    }

    pub fn with_wal(mut self, wal: WalConfig) -> Self {
        self.config.mode = RelayMode::Cdc(Box::new(wal));
        self
    }

    pub fn wakeup(&self) -> Wakeup {
        self.inner.outbox().wakeup()
    }

    pub async fn run_once(&self) -> sqlx::Result<BatchReport> {
        self.inner.run_once().await
    }

    /// Verifies the stream, as the reconciler does. From the first call on, the relay's acks depend
    /// on it.
    pub async fn verify(&self) {
        let new = || {
            StreamCheck::new(
                self.inner.outbox().pool().clone(),
                self.stream.clone(),
                Some(self.inner.clone()),
            )
        };
        self.check.get_or_init(new).verify().await.unwrap();
    }

    /// Runs it with its reconciler.
    pub async fn run(self, stop: CancellationToken) {
        let runtime = Runtime::new(
            self.inner.outbox().clone(),
            self.stream.broker().clone(),
            self.config,
        );
        let tasks = runtime
            .with_stream(self.stream.spec().clone())
            .into_tasks(&stop)
            .unwrap();
        tasks
            .into_iter()
            .map(|(_, task)| task)
            .collect::<tokio::task::JoinSet<()>>()
            .join_all()
            .await;
    }
}

/// Sends bursts of `size` new events until `burst` returns true, and panics if five are not enough.
/// `burst` gets the numbers of its events, such as `1..=30` and then `31..=60`.
///
/// Use this if your test needs events that have shared a transaction. The consumer gives a shared
/// transaction up after a second, so on a slow disk all events of one burst may commit alone.
pub async fn send_bursts_until(
    what: &str,
    size: i64,
    mut burst: impl AsyncFnMut(RangeInclusive<i64>) -> bool,
) {
    const MAX_BURSTS: i64 = 5;
    for earlier in 0..MAX_BURSTS {
        if burst(earlier * size + 1..=(earlier + 1) * size).await {
            return;
        }
        // After a failure, no aggregate batch starts for a second.
        tokio::time::sleep(Duration::from_secs(1)).await;
    }
    panic!("{what}: not in {MAX_BURSTS} bursts");
}

/// Counts the deliveries that match `condition`.
pub async fn count(db: &PgPool, condition: &'static str) -> i64 {
    let sql = format!("SELECT count(*) FROM outbox_deliveries WHERE {condition}");
    query_value(db, &sql).await
}

/// Publishes until a batch is empty, and sums the reports.
pub async fn drain(relay: &TestRelay) -> BatchReport {
    let mut total = BatchReport::default();
    loop {
        let batch = relay.run_once().await.expect("the database responds");
        total.seen += batch.seen;
        total.published += batch.published;
        total.failed += batch.failed;
        total.rescheduled += batch.rescheduled;
        total.taken_over += batch.taken_over;
        if batch.seen == 0 {
            return total;
        }
        assert!(!batch.outage, "the broker is available");
    }
}

/// The messages of a stream, in its order.
pub async fn messages(jetstream: &jetstream::Context, name: &str) -> Vec<WireMessage> {
    let mut stream = jetstream.get_stream(name).await.expect("the stream exists");
    let state = stream
        .info()
        .await
        .expect("the broker responds")
        .state
        .clone();
    let mut messages = Vec::new();
    for sequence in state.first_sequence.max(1)..=state.last_sequence {
        let raw = stream
            .get_raw_message(sequence)
            .await
            .expect("nothing is deleted from it");
        let headers: BTreeMap<String, String> = raw
            .headers
            .iter()
            .map(|(name, values)| (name.to_string(), values[0].to_string()))
            .collect();
        messages.push(WireMessage {
            subject: raw.subject.to_string(),
            headers,
            payload: raw.payload,
            stream_sequence: None,
        });
    }
    messages
}

/// Pulls and acknowledges the next messages of a durable consumer, as `nats consumer next` does.
/// Returns the ids of their events.
pub async fn take_messages(
    jetstream: &jetstream::Context,
    stream: &str,
    durable: &str,
    count: usize,
) -> Vec<String> {
    let durable: PullConsumer = jetstream
        .get_consumer_from_stream(durable, stream)
        .await
        .unwrap();
    let pull = durable.batch().max_messages(count).expires(WAIT_TIMEOUT);
    let mut messages = pull.messages().await.unwrap();
    let mut ids = Vec::new();
    while let Some(message) = messages.try_next().await.unwrap() {
        message.double_ack().await.unwrap();
        ids.push(
            message
                .headers
                .as_ref()
                .unwrap()
                .get("ce-id")
                .unwrap()
                .to_string(),
        );
    }
    assert_eq!(ids.len(), count);
    ids
}

/// Republishes the message at `sequence` with new message ids.
pub async fn replay(outbox: &TestOutbox, sequence: u64, times: usize) {
    let stream = outbox
        .jetstream
        .get_stream(&outbox.name.name)
        .await
        .unwrap();
    let event = stream.get_raw_message(sequence).await.unwrap();
    for _ in 0..times {
        let mut headers = event.headers.clone();
        headers.insert(outbox_core::nats::MESSAGE_ID, Uuid::new_v4().to_string());
        let sent = outbox
            .jetstream
            .publish_with_headers(event.subject.clone(), headers, event.payload.clone())
            .await;
        sent.unwrap().await.unwrap();
    }
}

pub async fn remove_stream_limits(jetstream: &jetstream::Context, name: &str) {
    let config = jetstream
        .get_stream(name)
        .await
        .unwrap()
        .cached_info()
        .config
        .clone();
    jetstream
        .update_stream(stream::Config {
            max_bytes: -1,
            max_messages: -1,
            ..config
        })
        .await
        .unwrap();
}
