//! A shop for one run: order-service and billing on a database and a stream that no other run uses.

use std::time::Duration;

use anyhow::Result;
use async_nats::jetstream;
use outbox_core::config::StreamConfig;
use outbox_core::nats::OutboxStream;
use outbox_core::{Broker, StreamSpec};
use sqlx::postgres::PgPoolOptions;
use sqlx::{FromRow, PgConnection, PgPool};
use test_support::{Nats, new_database, wait_until};
use tokio::sync::Mutex;
use tokio::time::sleep;
use uuid::Uuid;

use super::process::{ACK_TIMEOUT, BILLING, Process};
use super::report::Row;

pub const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Pending work is stuck after this many polls without progress. Polls are counted in place of
/// seconds, because an overloaded machine slows them down together with the work.
const STALL_POLLS: u32 = 100;

/// A missing charge is lost after this many polls with nothing in flight.
const QUIET_POLLS: u32 = 14;

/// changes: what order-service has committed, the truth. charges: what billing made of it.
/// deadline: a charge after this moment is late.
/// orders: the version of each order, for outbox-core. outbox, inbox and relay_position: what the
/// plain parts need.
const TABLES: &str = "
CREATE TABLE changes (order_id bigint, status text, at timestamptz DEFAULT clock_timestamp(), position bigserial);
CREATE TABLE charges (order_id bigint, status text, at timestamptz DEFAULT clock_timestamp(), position bigserial);
CREATE TABLE deadline (at timestamptz DEFAULT clock_timestamp());
CREATE TABLE orders (id bigint PRIMARY KEY, version bigint);
CREATE TABLE outbox (id bigserial PRIMARY KEY, event_id text, order_id bigint, status text,
                     sequence bigint, sent bool NOT NULL DEFAULT false);
CREATE TABLE inbox (event_id text PRIMARY KEY);
CREATE TABLE relay_position (last_id bigint);
INSERT INTO relay_position VALUES (0)";

/// Changes an order, in the caller's transaction. Positional, because a migration may rename the
/// columns.
pub async fn save(tx: &mut PgConnection, order: i64, status: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO changes VALUES ($1, $2)")
        .bind(order)
        .bind(status)
        .execute(&mut *tx)
        .await
        .map(drop)
}

/// Takes or returns the customer's money, in the caller's transaction.
pub async fn charge(tx: &mut PgConnection, order: i64, status: &str) -> sqlx::Result<()> {
    sqlx::query("INSERT INTO charges VALUES ($1, $2)")
        .bind(order)
        .bind(status)
        .execute(&mut *tx)
        .await
        .map(drop)
}

/// The broker recognises a message id for the shortest time that it allows, so that a run can wait
/// for the end of it.
pub fn stream_config() -> StreamConfig {
    let mut config = StreamConfig::default();
    config.duplicate_window = Duration::from_millis(100);
    config
}

/// Servers, processes and the view from outside.
pub struct Shop {
    /// The observer's own connections.
    pub db: PgPool,
    /// Where requests of customers are served.
    pub service: Process,
    pub relay: Process,
    pub billing: Process,
    /// What a fault measured itself.
    pub measured: Mutex<Vec<Row>>,
    /// The broker, if no other shop uses it.
    pub own_nats: Option<Nats>,
    database_url: String,
    broker_url: String,
    stream: StreamSpec,
    jetstream: jetstream::Context,
}

#[derive(Debug, PartialEq, FromRow)]
struct Progress {
    charges: i64,
    missing: i64,
    unsent: i64,
    /// Acknowledged, and still to be applied.
    parked: i64,
    /// Billing reads the WAL in place of the stream.
    reads_wal: bool,
    #[sqlx(skip)]
    unacknowledged: u64,
}

const PROGRESS: &str = "
SELECT (SELECT count(*) FROM charges) AS charges,
       (SELECT count(*) FROM (SELECT order_id, status FROM changes AS change (order_id, status)
                              EXCEPT SELECT order_id, status FROM charges) AS missing) AS missing,
       -- A relay that remembers its position never comes back for an earlier row.
       (SELECT count(*) FROM outbox, relay_position WHERE NOT sent AND id > last_id) +
       (SELECT count(*) FROM outbox_deliveries WHERE published_at IS NULL) AS unsent,
       (SELECT count(*) FROM parked_events) AS parked,
       EXISTS (SELECT FROM pg_replication_slots WHERE database = current_database()) AS reads_wal";

impl Shop {
    /// A new shop, on a broker of its own if the fault needs one.
    pub async fn open(own_nats: Option<Nats>) -> Result<Self> {
        let nats = match &own_nats {
            Some(nats) => nats,
            None => Nats::shared().await?,
        };
        let database_url = new_database("mistakes").await?;
        let broker_url = nats.url().to_owned();
        let db = PgPoolOptions::new()
            .max_connections(3)
            .connect(&database_url)
            .await?;
        outbox_core::db::migrations().run(&db).await?;
        sqlx::raw_sql(TABLES).execute(&db).await?;
        // The shop stands for one that has been open for a while. In a new database, an order that
        // arrives while the relay starts would wait at the write barrier, and would count as slow.
        sqlx::query("UPDATE outbox_reconciled_epoch SET epoch = database_epoch()")
            .execute(&db)
            .await?;
        let id = Uuid::new_v4().simple().to_string();
        let stream = StreamSpec {
            name: format!("S{id}"),
            subject_prefix: format!("s{id}"),
            source: "/orders".into(),
        };
        ensure_stream(&broker_url, &stream).await?;
        let process = || Process::start(&database_url, &broker_url, stream.clone());
        let service = process().await?;
        let relay = process().await?;
        let billing = process().await?;
        let measured = Mutex::default();
        let jetstream = nats.jetstream().await?;
        Ok(Self {
            db,
            service,
            relay,
            billing,
            measured,
            own_nats,
            database_url,
            broker_url,
            stream,
            jetstream,
        })
    }

    pub async fn process(&self) -> Result<Process> {
        Process::start(&self.database_url, &self.broker_url, self.stream.clone()).await
    }

    pub async fn ensure_stream(&self) -> Result<()> {
        ensure_stream(&self.broker_url, &self.stream).await
    }

    /// Lets the stream accept this many messages; `None` for any number.
    pub async fn limit_stream(&self, messages: Option<u64>) -> Result<()> {
        let mut config = self
            .jetstream
            .get_stream(&self.stream.name)
            .await?
            .cached_info()
            .config
            .clone();
        config.max_messages = messages.map_or(-1, |messages| messages as i64);
        self.jetstream.update_stream(config).await?;
        Ok(())
    }

    /// How many messages the stream holds.
    pub async fn messages(&self) -> Result<u64> {
        Ok(self
            .jetstream
            .get_stream(&self.stream.name)
            .await?
            .cached_info()
            .state
            .messages)
    }

    /// How often the broker has delivered a message, and how many messages are not done.
    pub async fn deliveries(&self) -> Result<(u64, u64)> {
        let stream = self.jetstream.get_stream_no_info(&self.stream.name).await?;
        let info = stream.consumer_info(BILLING).await?;
        Ok((
            info.delivered.consumer_sequence,
            info.num_pending + info.num_ack_pending as u64,
        ))
    }

    /// Waits until this query returns true.
    pub async fn wait_for(&self, what: &str, query: &'static str) -> Result<()> {
        wait_until(WAIT_TIMEOUT, what, async || self.is_true(query).await).await
    }

    /// Runs a query that returns true or false.
    pub async fn is_true(&self, query: &'static str) -> Result<(), sqlx::Result<bool>> {
        match sqlx::query_scalar(query).fetch_one(&self.db).await {
            Ok(true) => Ok(()),
            not_yet => Err(not_yet),
        }
    }

    /// From now on, a charge is late.
    pub async fn expire_deadline(&self) -> Result<()> {
        sqlx::query("INSERT INTO deadline DEFAULT VALUES")
            .execute(&self.db)
            .await?;
        Ok(())
    }

    /// Waits until no event is in flight. Returns false if one is stuck.
    pub async fn wait_until_idle(&self) -> Result<bool> {
        let mut last = None;
        let mut unchanged = 0;
        loop {
            let mut progress: Progress = sqlx::query_as(PROGRESS).fetch_one(&self.db).await?;
            // Without a consumer, nothing is done.
            if !progress.reads_wal {
                let deliveries = self.deliveries().await;
                progress.unacknowledged = deliveries.map_or(u64::MAX, |(_, waiting)| waiting);
            }
            unchanged = if last.as_ref() == Some(&progress) {
                unchanged + 1
            } else {
                0
            };
            let is_idle =
                progress.unsent == 0 && progress.parked == 0 && progress.unacknowledged == 0;
            if is_idle && (progress.missing == 0 || unchanged > QUIET_POLLS) {
                return Ok(true);
            }
            if unchanged > STALL_POLLS {
                return Ok(false);
            }
            last = Some(progress);
            sleep(POLL_INTERVAL).await;
        }
    }
}

async fn ensure_stream(broker_url: &str, name: &StreamSpec) -> Result<()> {
    let broker = Broker::connect(broker_url, "orders").await?;
    broker.connected().await?;
    let stream = OutboxStream::new(broker, name.clone(), stream_config(), ACK_TIMEOUT);
    stream.ensure().await?;
    Ok(())
}
