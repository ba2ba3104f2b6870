//! order-service at three times its capacity.

use std::time::Instant;

use crate::Bench;
use crate::http::http_throughput;
use crate::load::{Percentiles, place_orders};
use crate::pair::Pair;

/// The baseline is the capacity: the throughput of clients that each wait for their response.
pub async fn overload(bench: &mut Bench) -> anyhow::Result<()> {
    let pair = Pair::start(bench, &[]).await?;
    let capacity = http_throughput(&pair.orders, bench.load_duration).await;
    pair.wait_until_paid().await?;

    let started_at = Instant::now();
    let responses = place_orders(&pair.orders, 3 * capacity as u64, bench.load_duration).await;
    let accepted = responses.accepted.len() as f64;
    bench
        .row(
            "accepted at 3 × capacity",
            "orders/s",
            accepted / started_at.elapsed().as_secs_f64(),
        )
        .baseline(capacity)
        .at_least(0.8);
    let rejected = Percentiles::of(responses.rejected);
    // Without a rejection the p50 is NaN, which misses the target.
    bench
        .row("503 with Retry-After, p50", "ms", rejected.p50)
        .at_most(100.0);
    // The p99 has no target, because the design sets it: a request may wait 2 s in the burst queue.
    bench.row("503 with Retry-After, p99", "ms", rejected.p99);
    bench
        .row("any other response", "requests", responses.failed as f64)
        .at_most(0.0);

    pair.wait_until_paid().await?;
    let sql = "SELECT count(*)::float8 FROM orders WHERE id = ANY ($1) AND status = 'paid'";
    let paid: f64 = sqlx::query_scalar(sql)
        .bind(responses.accepted)
        .fetch_one(&pair.orders_db)
        .await?;
    bench
        .row("accepted and not paid", "orders", accepted - paid)
        .at_most(0.0);
    bench.memory(pair.peak_megabytes().await);
    Ok(())
}
