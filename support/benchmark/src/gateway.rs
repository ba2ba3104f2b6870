//! Both services with an HTTP gateway that is as slow as a real one.

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use axum::{Json, Router};
use serde_json::json;
use tokio::net::TcpListener;
use tokio_util::task::AbortOnDropHandle;
use uuid::Uuid;

use crate::Bench;
use crate::load::Percentiles;
use crate::pair::Pair;

const LATENCY: Duration = Duration::from_millis(300);
const OUTLIER_LATENCY: Duration = Duration::from_secs(4);
const CONCURRENCY: u32 = 256;

/// Orders a second.
const RATE: u64 = 50;

/// The baseline is concurrency / latency, which Little's law allows.
pub async fn gateway_backlog(bench: &mut Bench) -> anyhow::Result<()> {
    let (url, _gateway) = serve(false).await?;
    let pair = Pair::start(
        bench,
        &[
            ("PAYMENT_GATEWAY_URL", &url),
            ("GATEWAY_CONCURRENCY", &CONCURRENCY.to_string()),
        ],
    )
    .await?;
    let baseline = f64::from(CONCURRENCY) / LATENCY.as_secs_f64();
    let rate = pair
        .pay_backlog(2 * baseline as u64 * bench.load_duration.as_secs())
        .await?;
    bench
        .row("paid, GATEWAY_CONCURRENCY=256", "orders/s", rate)
        .baseline(baseline)
        .at_least(0.75);
    bench.memory(pair.peak_megabytes().await);
    Ok(())
}

pub async fn gateway_latency(bench: &mut Bench) -> anyhow::Result<()> {
    let (steady, _) = measure_latency(bench, false).await?;
    let (others, megabytes) = measure_latency(bench, true).await?;
    bench
        .row("placed to paid p50 at 50/s", "ms", steady.p50)
        .baseline(LATENCY.as_millis() as f64)
        .at_most(1.2);
    bench
        .row("p99 of others, 1 % take 4 s", "ms", others.p99)
        .baseline(steady.p99)
        .at_most(1.25);
    bench.memory(megabytes);
    Ok(())
}

/// Returns the latency of the orders whose own call was no outlier, and the peak memory.
async fn measure_latency(bench: &Bench, has_outliers: bool) -> anyhow::Result<(Percentiles, f64)> {
    let (url, _gateway) = serve(has_outliers).await?;
    let pair = Pair::start(bench, &[("PAYMENT_GATEWAY_URL", &url)]).await?;
    let orders = pair.pay(RATE, bench.load_duration).await?;
    let sql =
        "SELECT order_id FROM payments WHERE order_id = ANY ($1) AND charge_id LIKE 'normal-%'";
    let others: Vec<Uuid> = sqlx::query_scalar(sql)
        .bind(&orders)
        .fetch_all(&pair.payments_db)
        .await?;
    anyhow::ensure!(
        (others.len() < orders.len()) == has_outliers,
        "the load was too short for an outlier"
    );
    Ok((
        pair.placed_to_paid(&others).await?,
        pair.peak_megabytes().await,
    ))
}

/// Starts a gateway that captures every charge, and returns its URL. With `has_outliers`, one call
/// in 100 is slow.
async fn serve(
    has_outliers: bool,
) -> anyhow::Result<(String, AbortOnDropHandle<std::io::Result<()>>)> {
    let calls = Arc::new(AtomicU64::new(0));
    let charge = async move |_request: String| {
        let n = calls.fetch_add(1, Ordering::Relaxed);
        let (kind, latency) = if has_outliers && n % 100 == 99 {
            ("outlier", OUTLIER_LATENCY)
        } else {
            ("normal", LATENCY)
        };
        tokio::time::sleep(latency).await;
        Json(json!({"id": format!("{kind}-{n}"), "status": "captured"}))
    };
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let server = axum::serve(listener, Router::new().fallback(charge));
    Ok((
        url,
        AbortOnDropHandle::new(tokio::spawn(server.into_future())),
    ))
}
