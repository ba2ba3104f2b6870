//! What a fault costs the orders that it does not concern, in a [`Cluster`].

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use anyhow::ensure;
use sqlx::{Connection, PgConnection, PgPool};
use test_support::rows::insert_events;
use test_support::{Service, wait_until};
use tokio::time::sleep;

use crate::Bench;
use crate::cluster::{BAD_AMOUNT, Cluster, GATEWAY_LATENCY, GOOD_AMOUNT, RATE, REPLICAS};

/// The default of `GATEWAY_CONCURRENCY`.
const CONCURRENCY: usize = 32;

const TIMEOUT: Duration = Duration::from_secs(600);

pub async fn failing_orders(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    let steady = cluster.pay(bench.p99_duration(RATE)).await?;
    let random_half = || {
        if fastrand::bool() {
            BAD_AMOUNT
        } else {
            GOOD_AMOUNT
        }
    };
    let orders = cluster
        .place(2 * bench.p99_duration(RATE), random_half)
        .await?;
    let others = cluster.latency(&orders).await?;
    bench
        .row("p99 of others, half fail", "ms", others.p99)
        .baseline(steady.p99)
        .at_most(1.25);
    bench.memory(cluster.peak_megabytes().await);
    Ok(())
}

/// The target follows from the time that the concurrency allows for the calls that were made. Retries
/// may use 75 % of the concurrency, and the last of them is due 5 s after the gateway's return.
pub async fn gateway_outage(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    cluster.is_gateway_down.store(true, Ordering::Relaxed);
    let orders = cluster
        .place(3 * bench.load_duration, || GOOD_AMOUNT)
        .await?;
    cluster.is_gateway_down.store(false, Ordering::Relaxed);
    let returned_at = Instant::now();
    cluster.gateway_calls.store(0, Ordering::Relaxed);
    cluster.latency(&orders).await?;
    let calls = cluster.gateway_calls.load(Ordering::Relaxed) as f64;
    let limit = calls * GATEWAY_LATENCY.as_secs_f64() / (REPLICAS * CONCURRENCY) as f64;
    let target = ((limit / 0.75 + 5.0) * 10.0).floor() / 10.0;
    bench
        .row(
            &format!("{} paid after its return", orders.len()),
            "s",
            returned_at.elapsed().as_secs_f64(),
        )
        .at_most(target);
    // Needless calls would raise the target, so the table shows their number.
    let calls_each = calls / orders.len() as f64;
    bench.row("gateway calls for each order", "calls", calls_each);
    bench.memory(cluster.peak_megabytes().await);
    Ok(())
}

pub async fn kill(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    let duration = bench.load_duration / 2;
    let kill_instance = async {
        sleep(duration / 2).await;
        cluster.payments.replicas[0].kill().await
    };
    let (latency, _) = tokio::try_join!(cluster.pay(duration), kill_instance)?;
    bench
        .row("slowest order, an instance", "s", latency.max / 1e3)
        .at_most(12.0);

    let (latency, ()) = tokio::try_join!(cluster.pay(duration), kill_relay_with_lease(&cluster))?;
    bench
        .row("slowest order, a relay", "s", latency.max / 1e3)
        .at_most(12.0);
    Ok(())
}

/// A relay holds a lease for milliseconds, so a kill at a random moment would usually cost nothing.
/// This freezes one until it has caught it with a lease.
async fn kill_relay_with_lease(cluster: &Cluster) -> anyhow::Result<()> {
    let relay = &cluster.orders.relays[0];
    let worker = format!("%:{}:%", relay.pid().await);
    let started_at = Instant::now();
    while started_at.elapsed() < Duration::from_secs(5) {
        relay.freeze().await?;
        sleep(Duration::from_millis(20)).await;
        let leased = sqlx::query(
            "SELECT FROM outbox_deliveries WHERE published_at IS NULL AND locked_by LIKE $1",
        );
        if leased
            .bind(&worker)
            .fetch_optional(&cluster.orders.db)
            .await?
            .is_some()
        {
            break;
        }
        relay.thaw().await?;
        sleep(Duration::from_millis(fastrand::u64(1..10))).await;
    }
    relay.kill().await?;
    Ok(())
}

/// The replicas of order-service stay, because the load has no balancer.
pub async fn rolling_deploy(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    let steady = cluster.pay(bench.p99_duration(RATE)).await?;
    // One deploy is shorter than the load, and the orders after it would hide its cost.
    let ends_at = Instant::now() + bench.p99_duration(RATE);
    let deploy = async {
        let Cluster {
            orders, payments, ..
        } = &cluster;
        let processes = [&payments.replicas, &payments.relays, &orders.relays];
        while Instant::now() < ends_at {
            for process in processes.into_iter().flatten() {
                restart(process).await?;
            }
        }
        Ok(())
    };
    let (deploying, ()) = tokio::try_join!(cluster.pay(bench.p99_duration(RATE)), deploy)?;
    bench
        .row("placed to paid p50", "ms", steady.p50)
        .baseline(GATEWAY_LATENCY.as_millis() as f64)
        .at_most(1.2);
    bench
        .row("p99 during a deploy", "ms", deploying.p99)
        .baseline(steady.p99)
        .at_most(1.25);
    Ok(())
}

async fn restart(process: &Service) -> anyhow::Result<()> {
    process.terminate(TIMEOUT).await?;
    process.restart().await?;
    process.wait_until_ready(TIMEOUT).await
}

pub async fn open_snapshot(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    let before = cluster.pay(bench.p99_duration(RATE)).await?;
    let db = &cluster.orders.db;
    let mut snapshot = PgConnection::connect_with(&db.connect_options()).await?;
    sqlx::raw_sql("BEGIN ISOLATION LEVEL REPEATABLE READ; SELECT FROM orders LIMIT 1")
        .execute(&mut snapshot)
        .await?;

    // The relays publish these, and payment-service skips them.
    let ignore = "INSERT INTO inbox_event_types VALUES ('payment-service', 'ThingHappened', true)";
    sqlx::query(ignore).execute(&cluster.payments.db).await?;
    insert_events(
        &mut *db.acquire().await?,
        (200_000 / bench.smaller) as i64,
        "0 seconds",
        "attempts",
        "0",
    )
    .await;
    await_none(
        db,
        "SELECT FROM outbox_deliveries WHERE published_at IS NULL LIMIT 1",
    )
    .await?;
    cluster.pay(bench.load_duration / 2).await?;
    checkpoint(db).await?;

    let after = cluster.pay(bench.p99_duration(RATE)).await?;
    bench
        .row("p99 under an open snapshot", "ms", after.p99)
        .baseline(before.p99)
        .at_most(1.25);
    bench.memory(cluster.peak_megabytes().await);
    Ok(snapshot.close().await?)
}

pub async fn parked_events(bench: &mut Bench) -> anyhow::Result<()> {
    let cluster = Cluster::start(bench).await?;
    let before = cluster.pay(bench.p99_duration(RATE)).await?;
    sqlx::query(PARK)
        .bind((200_000 / bench.smaller) as i64)
        .bind(BAD_AMOUNT)
        .execute(&cluster.payments.db)
        .await?;
    checkpoint(&cluster.payments.db).await?;
    let after = cluster.pay(bench.p99_duration(RATE)).await?;
    bench
        .row("p99 beside parked events", "ms", after.p99)
        .baseline(before.p99)
        .at_most(1.25);
    bench.memory(cluster.peak_megabytes().await);
    Ok(())
}

/// Orders whose charge is due for a retry that will fail, each with a cancellation behind it.
const PARK: &str = "
WITH failed AS MATERIALIZED (SELECT gen_random_uuid() AS order_id FROM generate_series(1, $1)), event AS MATERIALIZED (
    SELECT gen_random_uuid() AS event_id, * FROM failed, (VALUES
        (1, 'OrderCreated', 'retry', 1, now()),
        (2, 'OrderCancelled', 'gap', 0, NULL)
    ) AS kind (sequence, type, reason, failures, due_at)
)
INSERT INTO parked_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence, event_type, subject,
                           headers, payload, reason, failures, next_attempt_at)
SELECT 'payment-service', event_id, '/order-service', 'order', order_id, sequence, type, 'orders.' || type,
       jsonb_build_object('ce-specversion', '1.0', 'ce-id', event_id, 'ce-source', '/order-service', 'ce-type', type,
                          'ce-subject', order_id, 'ce-sequence', sequence::text, 'ce-aggregatetype', 'order',
                          'ce-dataschemaversion', '1'),
       convert_to(jsonb_build_object('order_id', order_id, 'total', jsonb_build_object('amount', $2, 'currency', 'EUR'))::text, 'UTF8'),
       reason, failures, due_at
FROM event";

async fn await_none(db: &PgPool, sql: &'static str) -> anyhow::Result<()> {
    wait_until(TIMEOUT, sql, async || {
        ensure!(
            sqlx::query(sql).fetch_optional(db).await?.is_none(),
            "it finds a row"
        );
        Ok(())
    })
    .await
}

/// Writes what a bulk insert has left in memory, so that it does not count against the orders.
async fn checkpoint(db: &PgPool) -> anyhow::Result<()> {
    sqlx::raw_sql("ANALYZE; CHECKPOINT").execute(db).await?;
    Ok(())
}
