//! Events from append to effect, with a handler that inserts one row. The library runs in this
//! process.

use std::time::{Duration, Instant};

use anyhow::ensure;
use outbox_core::{
    Broker, Handler, HandlerError, Handlers, Outbox, Received, Runtime, RuntimeConfig,
    Subscription, Transaction,
};
use sqlx::PgPool;
use test_support::things::{ThingHappened, context};
use test_support::wait_until;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use crate::usage::peak_megabytes;
use crate::{Bench, order_request, relay};

const EVENTS: u64 = 10_000;
const TIMEOUT: Duration = Duration::from_secs(600);

/// The default of a transaction for each event. The baseline has shared transactions.
pub async fn transactions(bench: &mut Bench) -> anyhow::Result<()> {
    let events = event_count(bench);
    for (metric, aggregates) in [("many aggregates", events), ("one aggregate", 1)] {
        let events_each = events / aggregates;
        let (own, shared) = bench
            .alternate(
                async || measure(bench, default_handlers(), aggregates, events_each).await,
                async || measure(bench, sharing_handlers(), aggregates, events_each).await,
            )
            .await?;
        bench.row(metric, "events/s", own).baseline(shared);
    }
    Ok(())
}

/// The events of one aggregate, in shared transactions. The baseline has an aggregate for each event.
pub async fn busy_aggregate(bench: &mut Bench) -> anyhow::Result<()> {
    let events = event_count(bench);
    let (one, many) = bench
        .alternate(
            async || measure(bench, sharing_handlers(), 1, events).await,
            async || measure(bench, sharing_handlers(), events, 1).await,
        )
        .await?;
    bench
        .row("one aggregate, in order", "events/s", one)
        .baseline(many)
        .at_least(0.2);
    bench.memory(peak_megabytes(std::process::id()));
    Ok(())
}

/// Full size up to `--smaller 50`. Above that, as in the smoke test, it shrinks by one step for each
/// 50.
fn event_count(bench: &Bench) -> u64 {
    EVENTS / bench.smaller.div_ceil(50)
}

fn default_handlers() -> Handlers {
    Handlers::new().on(InsertRow).ignoring(&[])
}

fn sharing_handlers() -> Handlers {
    default_handlers().with_shared_transactions()
}

/// One statement for each event.
struct InsertRow;

impl Handler<ThingHappened> for InsertRow {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<ThingHappened>,
    ) -> Result<(), HandlerError> {
        let insert = sqlx::query("INSERT INTO effects (key, sequence) VALUES ($1, $2)");
        insert
            .bind(&event.envelope.aggregate.key)
            .bind(event.envelope.sequence)
            .execute(&mut **tx)
            .await?;
        Ok(())
    }
}

/// Returns events a second.
async fn measure(
    bench: &Bench,
    handlers: Handlers,
    aggregates: u64,
    events_each: u64,
) -> anyhow::Result<f64> {
    let servers = relay::Outbox::new(bench).await?;
    let outbox = Outbox::new(servers.clients().await?);
    let db = outbox.pool();
    sqlx::query("CREATE TABLE effects (id bigserial, key text, sequence bigint)")
        .execute(db)
        .await?;
    let stream = relay::stream_spec();
    let mut config = RuntimeConfig::default();
    config.stream = servers.stream_config();
    config.background_pool = Some(servers.db.clone());
    let runtime = Runtime::new(
        outbox.clone(),
        Broker::connect(servers.nats.url(), "bench").await?,
        config,
    )
    .with_stream(stream.clone())
    .with_consumer(Subscription::new(stream, "bench"), handlers);
    let shutdown = CancellationToken::new();
    let running = tokio::spawn(runtime.run(shutdown.clone()));
    // The first event shows that the consumer has started.
    wait_until(TIMEOUT, "the outbox takes events", async || {
        append(&outbox, 1, 1).await
    })
    .await?;
    wait_for_effects(db, 1).await?;

    append(&outbox, aggregates, events_each).await?;
    let started_at = Instant::now();
    wait_for_effects(db, 1 + aggregates * events_each).await?;
    let rate = (aggregates * events_each) as f64 / started_at.elapsed().as_secs_f64();
    shutdown.cancel();
    running.await??;
    let sql = "SELECT bool_and(sequence = position)
               FROM (SELECT sequence, row_number() OVER (PARTITION BY key ORDER BY id) AS position FROM effects) numbered";
    ensure!(
        sqlx::query_scalar::<_, bool>(sql).fetch_one(db).await?,
        "events took effect out of order"
    );
    Ok(rate)
}

async fn append(outbox: &Outbox, aggregates: u64, events_each: u64) -> anyhow::Result<()> {
    let mut tx = outbox.begin(&context()).await?;
    for key in (0..aggregates).map(|_| Uuid::now_v7()) {
        for sequence in 1..=events_each {
            tx.append(key, sequence as i64, &ThingHappened(order_request()))?;
        }
    }
    Ok(tx.commit().await?)
}

async fn wait_for_effects(db: &PgPool, expected: u64) -> anyhow::Result<()> {
    wait_until(TIMEOUT, "all events take effect", async || {
        let effects: i64 = sqlx::query_scalar("SELECT count(*) FROM effects")
            .fetch_one(db)
            .await?;
        ensure!(effects as u64 == expected, "{effects} effects");
        Ok(())
    })
    .await
}
