//! What `outboxctl audit --losses` costs, and what it costs the orders beside it.

use std::time::{Duration, Instant};

use anyhow::ensure;
use serde_json::Value;
use sqlx::{ConnectOptions, PgPool};
use test_support::outboxctl::Ctl;
use test_support::rows::{count, insert_events, run};
use test_support::wait_until;

use crate::Bench;
use crate::pair::Pair;
use crate::usage::{Usage, run_to_end};

/// The full audit reads the stream, so the comparison with it needs real orders.
const REAL_ORDERS: u64 = 40_000;
const HISTORY_EVENTS: u64 = 5_000_000;
const WAITING_EVENTS: u64 = 1_000_000;
const ORDERS_PER_SECOND: u64 = 50;

const SCHEDULED: &[&str] = &["audit", "--losses", "--json"];
const FULL: &[&str] = &["audit", "--json"];

pub async fn audit(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    let peer = pair.payments_db.connect_options().to_url_lossy();
    let ctl = Ctl::new(&pair.orders_db, pair.nats.url()).with_peer(peer.as_str());
    compare_with_full_audit(bench, &pair, &ctl).await?;
    audit_long_history(bench, &pair, &ctl).await?;
    audit_waiting_and_lost(bench, &pair, &ctl).await
}

async fn compare_with_full_audit(bench: &mut Bench, pair: &Pair, ctl: &Ctl) -> anyhow::Result<()> {
    // With fewer orders, a quick run would mostly measure the start of the program.
    pair.pay_backlog(REAL_ORDERS / bench.smaller.isqrt())
        .await?;
    let events = vacuum_and_count(pair).await;
    let rate = async |arguments| Ok(events / Run::of(ctl, arguments, 0).await?.seconds);
    let (scheduled, full) = bench
        .alternate(async || rate(SCHEDULED).await, async || rate(FULL).await)
        .await?;
    bench
        .row("versus the full audit", "events/s", scheduled)
        .baseline(full)
        .at_least(5.0);
    Ok(())
}

async fn audit_long_history(bench: &mut Bench, pair: &Pair, ctl: &Ctl) -> anyhow::Result<()> {
    let history = HISTORY_EVENTS / bench.smaller;
    tokio::try_join!(
        insert_history(&pair.orders_db, INSERT_PUBLISHED, history),
        insert_history(&pair.payments_db, INSERT_PROCESSED, history),
    )?;
    let events = vacuum_and_count(pair).await;
    let duration = 3 * bench.load_duration;
    let alone = Run::repeat(ctl, duration / 4).await?;
    bench.row(&format!("{events} events"), "s", alone.seconds);
    bench.memory(alone.megabytes);

    let duration = duration.max(bench.p99_duration(ORDERS_PER_SECOND));
    let p99 = async || {
        let orders = pair.pay(ORDERS_PER_SECOND, duration).await?;
        anyhow::Ok(pair.placed_to_paid(&orders).await?.p99)
    };
    let undisturbed = p99().await?;
    let (disturbed, beside_orders) = tokio::try_join!(p99(), Run::repeat(ctl, duration))?;
    bench
        .row("the same under traffic", "s", beside_orders.seconds)
        .baseline(alone.seconds)
        .at_most(1.5);
    bench
        .row("placed to paid p99 beside it", "ms", disturbed)
        .baseline(undisturbed)
        .at_most(2.0);
    Ok(())
}

async fn audit_waiting_and_lost(bench: &mut Bench, pair: &Pair, ctl: &Ctl) -> anyhow::Result<()> {
    let events = WAITING_EVENTS / bench.smaller;
    pair.payments.kill().await?;
    let mut db = pair.orders_db.acquire().await?;
    insert_events(&mut db, events as i64, "0s", "next_attempt_at", "now()").await;
    wait_until(Duration::from_hours(1), "all are published", async || {
        let unpublished =
            sqlx::query("SELECT FROM outbox_deliveries WHERE published_at IS NULL LIMIT 1");
        ensure!(
            unpublished.fetch_optional(&mut *db).await?.is_none(),
            "some are not"
        );
        Ok(())
    })
    .await?;
    let waiting = Run::of(ctl, SCHEDULED, 0).await?;
    bench.row(
        &format!("with {events} more that wait"),
        "s",
        waiting.seconds,
    );
    bench.memory(waiting.megabytes);

    // Without its producer, nobody opens an incident for the purge.
    pair.orders.kill().await?;
    pair.nats.purge_stream("ORDERS").await?;
    let lost = Run::of(ctl, SCHEDULED, events).await?;
    bench.row("when those are lost", "s", lost.seconds);
    bench.memory(lost.megabytes);
    Ok(())
}

struct Run {
    seconds: f64,
    megabytes: f64,
}

impl Run {
    /// Runs an audit, which must report at least `lost` events, and must pass if that is 0.
    async fn of(ctl: &Ctl, arguments: &[&str], lost: u64) -> anyhow::Result<Self> {
        let (output, Usage { seconds, megabytes }) =
            run_to_end(ctl.command(arguments).await).await?;
        let report: Value = serde_json::from_slice(&output.stdout)?;
        let subscriptions = report["subscriptions"].as_array().into_iter().flatten();
        let found: u64 = subscriptions
            .filter_map(|it| it["loss"]["events"].as_u64())
            .sum();
        ensure!(
            found >= lost && output.status.success() == (lost == 0),
            "{report}"
        );
        Ok(Self { seconds, megabytes })
    }

    /// Runs the scheduled audit again and again. Returns the mean time and the highest memory.
    async fn repeat(ctl: &Ctl, duration: Duration) -> anyhow::Result<Self> {
        let started_at = Instant::now();
        let mut runs = Vec::new();
        while started_at.elapsed() < duration {
            runs.push(Self::of(ctl, SCHEDULED, 0).await?);
        }
        Ok(Self {
            seconds: runs.iter().map(|run| run.seconds).sum::<f64>() / runs.len() as f64,
            megabytes: runs
                .iter()
                .map(|run| run.megabytes)
                .fold(f64::NAN, f64::max),
        })
    }
}

/// Does now what PostgreSQL would otherwise do during the measurement. Returns the number of events.
async fn vacuum_and_count(pair: &Pair) -> f64 {
    let mut events = 0;
    for db in [&pair.orders_db, &pair.payments_db] {
        run(db, "VACUUM ANALYZE").await;
        run(db, "CHECKPOINT").await;
        events += count(db, "true").await;
    }
    events as f64
}

/// Runs `insert` for the numbers from 1 to `events`. Both databases derive an event's id from its
/// number, so the ids ascend, as real ones do.
async fn insert_history(db: &PgPool, insert: &'static str, events: u64) -> sqlx::Result<()> {
    const BATCH_SIZE: u64 = 100_000;
    for first in (1..=events).step_by(BATCH_SIZE as usize) {
        let last = events.min(first + BATCH_SIZE - 1);
        sqlx::query(insert)
            .bind(first as i64)
            .bind(last as i64)
            .execute(db)
            .await?;
    }
    Ok(())
}

const INSERT_PUBLISHED: &str = "
WITH event AS (
    INSERT INTO outbox_events (event_id, aggregate_type, aggregate_id, aggregate_sequence, event_type, event_version, payload)
    SELECT id::uuid, 'order', id, 1, 'OrderCreated', 1, '{}' FROM generate_series($1, $2) n, lpad(to_hex(n), 32, '0') id
    RETURNING event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at
)
INSERT INTO outbox_deliveries (event_id, aggregate_type, aggregate_id, aggregate_sequence, created_at, published_at)
SELECT *, created_at FROM event";

const INSERT_PROCESSED: &str = "
INSERT INTO processed_events (consumer, event_id, source, aggregate_type, aggregate_id, aggregate_sequence)
SELECT 'payment-service', id::uuid, '/order-service', 'order', id, 1 FROM generate_series($1, $2) n, lpad(to_hex(n), 32, '0') id";
