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
use crate::cluster::{self, BAD_AMOUNT, GOOD_AMOUNT, latency_of_good_orders};
use crate::load::{Percentiles, place_amounts};
use crate::pair::Pair;

const LATENCY: Duration = Duration::from_millis(300);
const OUTLIER_LATENCY: Duration = Duration::from_secs(4);
const CONCURRENCY: u32 = 256;

/// Orders a second.
const RATE: u64 = 50;

/// The baseline is concurrency / latency, which Little's law allows.
pub async fn gateway_backlog(bench: &mut Bench) -> anyhow::Result<()> {
    let (url, _gateway) = serve(capturing_gateway(false)).await?;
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
    let (url, _gateway) = serve(capturing_gateway(has_outliers)).await?;
    let pair = Pair::start(bench, &[("PAYMENT_GATEWAY_URL", &url)]).await?;
    let orders = pair.pay(RATE, bench.p99_duration(RATE)).await?;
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

/// The new orders use three quarters of `GATEWAY_RATE`, and the retries of the failing orders soon
/// want more than the rest. The baseline is the same load without failures.
pub async fn gateway_rate(bench: &mut Bench) -> anyhow::Result<()> {
    const ORDERS_PER_SECOND: u64 = 15;
    let (url, _gateway) = serve(cluster::gateway(Arc::default(), Arc::default())).await?;
    let pair = Pair::start(
        bench,
        &[("PAYMENT_GATEWAY_URL", &url), ("GATEWAY_RATE", "20")],
    )
    .await?;
    let orders = pair.pay(ORDERS_PER_SECOND, bench.load_duration).await?;
    let steady = pair.placed_to_paid(&orders).await?;

    let placed = AtomicU64::new(0);
    let amount = || match placed.fetch_add(1, Ordering::Relaxed) % 5 {
        0 => BAD_AMOUNT,
        _ => GOOD_AMOUNT,
    };
    let duration = 3 * bench.load_duration;
    let orders = place_amounts(&[&pair.orders], ORDERS_PER_SECOND, duration, amount).await?;
    let others = latency_of_good_orders(&pair.orders_db, &orders).await?;
    bench
        .row("p50 of others, a fifth fail", "ms", others.p50)
        .baseline(steady.p50)
        .at_most(1.5);
    Ok(())
}

/// A gateway that captures every charge. With `has_outliers`, one call in 100 is slow.
fn capturing_gateway(has_outliers: bool) -> Router {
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
    Router::new().fallback(charge)
}

/// Starts `gateway`, and returns its URL.
async fn serve(
    gateway: Router,
) -> anyhow::Result<(String, AbortOnDropHandle<std::io::Result<()>>)> {
    let listener = TcpListener::bind("127.0.0.1:0").await?;
    let url = format!("http://{}", listener.local_addr()?);
    let server = axum::serve(listener, gateway);
    Ok((
        url,
        AbortOnDropHandle::new(tokio::spawn(server.into_future())),
    ))
}
