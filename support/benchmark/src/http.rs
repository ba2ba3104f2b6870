//! POST /orders, versus one SQL statement that stores the same order, key and event.

use std::time::{Duration, Instant};

use futures::future::{join_all, try_join_all};
use sqlx::{Connection, PgConnection};
use test_support::{Service, free_port, http_client, wait_until};
use uuid::Uuid;

use super::{Bench, order_request, with_new_key};

const CLIENTS: usize = 32;
/// Connections to the database at which two cores store the most orders.
const SESSIONS: usize = 8;
const START_TIMEOUT: Duration = Duration::from_secs(60);

pub async fn http(bench: &mut Bench) -> anyhow::Result<()> {
    let round = bench.load_duration / 4;
    // No broker: relay and consumer have nothing to do.
    let broker = format!("nats://127.0.0.1:{}", free_port());
    let (service, url) = order_service(bench, &broker).await?;
    let mut sessions = try_join_all((0..SESSIONS).map(|_| PgConnection::connect(&url))).await?;
    let (over_http, over_sql) = bench
        .alternate(
            async || Ok(http_throughput(&service, round).await),
            async || Ok(sql_throughput(&mut sessions, round).await),
        )
        .await?;
    bench
        .row("orders over HTTP", "orders/s", over_http)
        .baseline(over_sql);
    Ok(())
}

/// An order-service that takes orders, and the URL of its database.
async fn order_service(bench: &Bench, broker: &str) -> anyhow::Result<(Service, String)> {
    let database = bench.postgres.create_database_of("order-service").await?;
    let settings = [
        ("DATABASE_URL", &*database),
        ("NATS_URL", broker),
        ("RELAY", "off"),
        ("RUST_LOG", "warn"),
    ];
    let service = Service::start("order-service", &settings).await?;
    let http = http_client();
    let url = service.url("/orders");
    let takes_orders = async || {
        with_new_key(http.post(&url))
            .json(&order_request())
            .send()
            .await?
            .error_for_status()
    };
    wait_until(START_TIMEOUT, "order-service takes orders", takes_orders).await?;
    Ok((service, database))
}

/// Orders a second over HTTP.
pub async fn http_throughput(service: &Service, duration: Duration) -> f64 {
    let http = http_client();
    let url = service.url("/orders");
    let post = async || {
        with_new_key(http.post(&url))
            .json(&order_request())
            .send()
            .await
            .is_ok_and(|response| response.status() == 201)
    };
    per_second((0..CLIENTS).map(|_| post), duration).await
}

/// Orders a second over SQL.
async fn sql_throughput(sessions: &mut [PgConnection], duration: Duration) -> f64 {
    per_second(
        sessions
            .iter_mut()
            .map(|session| async || insert(session).await.is_ok()),
        duration,
    )
    .await
}

async fn insert(session: &mut PgConnection) -> sqlx::Result<()> {
    let headers = r#"{"correlationid": "bench"}"#;
    sqlx::query(PLACE)
        .bind(Uuid::now_v7())
        .bind(order_request())
        .bind(headers)
        .bind(Uuid::now_v7())
        .execute(session)
        .await?;
    Ok(())
}

const PLACE: &str = "
WITH placed AS (
    INSERT INTO orders (id, customer_id, status, amount, currency, version)
    VALUES ($1, gen_random_uuid(), 'pending', 12500, 'EUR', 1)
    RETURNING id, version
), claimed AS (
    INSERT INTO idempotency_keys (key, order_id, request) VALUES (gen_random_uuid(), $1, $2)
)
SELECT outbox_append('order', id, version, 'OrderCreated', $2, $3::text::jsonb, 1, $4) FROM placed";

/// Runs the workers concurrently in a loop. Returns successes per second.
async fn per_second<W: AsyncFnMut() -> bool>(
    workers: impl Iterator<Item = W>,
    duration: Duration,
) -> f64 {
    let started_at = Instant::now();
    let counts = join_all(workers.map(async |mut work| {
        let mut count = 0;
        while started_at.elapsed() < duration {
            count += u64::from(work().await);
        }
        count
    }));
    counts.await.into_iter().sum::<u64>() as f64 / started_at.elapsed().as_secs_f64()
}
