//! What one order costs at the rates of an ordinary shop, where it shares no batch with another.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use sqlx::{AssertSqlSafe, PgPool};
use tokio::time::sleep;

use crate::Bench;
use crate::pair::Pair;
use crate::usage::unused_cpu_seconds;

/// The CPU time is that of the whole machine, with the load generator.
pub async fn cost(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    let duration = bench.load_duration;
    // A young connection gets an extra check after each use.
    pair.pay(20, Duration::from_secs(5).min(2 * duration))
        .await?;
    for rate in BTreeSet::from([20, 100].map(|rate| bench.rate.min(rate))) {
        let started_at = Instant::now();
        let (_, unused_before) = unused_cpu_seconds();
        let orders = pair.pay(rate, 2 * duration).await?;
        let (cores, unused) = unused_cpu_seconds();
        let used = cores * started_at.elapsed().as_secs_f64() - (unused - unused_before);
        let cpu = used * 1e3 / orders.len() as f64;
        bench.row(&format!("CPU per order at {rate}/s"), "ms", cpu);
        let latency = pair.placed_to_paid(&orders).await?;
        bench.row(
            &format!("placed to paid p50 at {rate}/s"),
            "ms",
            latency.p50,
        );

        // The log would raise the CPU time, so the statements are counted in a load of their own.
        let before = log_statements(&pair.orders_db, "all").await?;
        let orders = pair.pay(rate, duration).await?;
        let statements = log_statements(&pair.orders_db, "none").await? - before;
        let statements = statements as f64 / orders.len() as f64;
        bench
            .row(&format!("statements per order at {rate}/s"), "", statements)
            .at_most(28.0);
    }
    Ok(())
}

/// Sets the server's `log_statement`, and returns how many statements of the services its log has. Those
/// that a service sends together, such as `BEGIN` and its settings, count as one.
async fn log_statements(db: &PgPool, which: &str) -> sqlx::Result<i64> {
    let set = AssertSqlSafe(format!("ALTER SYSTEM SET log_statement = '{which}'"));
    sqlx::query(set).execute(db).await?;
    sqlx::query("SELECT pg_reload_conf()").execute(db).await?;
    sleep(Duration::from_millis(100)).await;
    let count = "SELECT regexp_count(pg_read_file(pg_current_logfile()), '-service LOG:  (statement|execute)')::bigint";
    sqlx::query_scalar(count).fetch_one(db).await
}

/// The settings of a server whose log [`log_statements`] can read.
pub const LOG_SETTINGS: [&str; 3] = [
    "logging_collector=on",
    "log_rotation_size=0",
    "log_line_prefix=%a ",
];
