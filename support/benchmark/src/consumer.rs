//! payment-service consumes a full stream, versus consuming and acknowledging it without a
//! database.

use std::time::{Duration, Instant};

use async_nats::jetstream::consumer::pull;
use futures::StreamExt;
use sqlx::PgPool;
use test_support::{Nats, Service};

use super::Bench;
use super::relay::{publish, stream};

const MESSAGES: u64 = 200_000;

pub async fn consumer(bench: &mut Bench) -> anyhow::Result<()> {
    let count = MESSAGES / bench.smaller;
    let (value, baseline) = bench
        .alternate(
            async || with_database(bench, count).await,
            async || without_database(bench, count).await,
        )
        .await?;
    bench
        .row("inbox and payment", "events/s", value)
        .baseline(baseline);
    Ok(())
}

async fn with_database(bench: &Bench, count: u64) -> anyhow::Result<f64> {
    let nats = full_stream(bench, count).await?;
    let database = bench.postgres.create_database("payments").await?;
    let settings = [
        ("DATABASE_URL", &*database),
        ("NATS_URL", nats.url()),
        ("RELAY", "off"),
        ("RUST_LOG", "warn"),
    ];
    let service = Service::start("payment-service", &settings).await?;
    service.wait_until_ready(Duration::from_secs(60)).await?;
    let db = PgPool::connect(&database).await?;
    let first = processed(&db).await?;
    let started_at = Instant::now();
    while processed(&db).await? < count {
        tokio::time::sleep(Duration::from_millis(100)).await;
    }
    Ok((count - first) as f64 / started_at.elapsed().as_secs_f64())
}

async fn processed(db: &PgPool) -> anyhow::Result<u64> {
    let count: i64 = sqlx::query_scalar("SELECT count(*) FROM processed_events")
        .fetch_one(db)
        .await?;
    Ok(count as u64)
}

/// A broker whose stream holds this number of events.
async fn full_stream(bench: &Bench, count: u64) -> anyhow::Result<Nats> {
    let nats = bench.nats().await?;
    publish(&stream(&nats).await?, count).await?;
    Ok(nats)
}

async fn without_database(bench: &Bench, count: u64) -> anyhow::Result<f64> {
    let nats = full_stream(bench, count).await?;
    let stream = nats.jetstream().await?.get_stream("ORDERS").await?;
    let config = pull::Config {
        durable_name: Some("baseline".to_owned()),
        ..Default::default()
    };
    let consumer = stream.create_consumer(config).await?;
    let started_at = Instant::now();
    let mut messages = consumer
        .stream()
        .max_messages_per_batch(256)
        .messages()
        .await?
        .take(count as usize);
    while let Some(message) = messages.next().await {
        message?.ack().await.map_err(anyhow::Error::from_boxed)?;
    }
    Ok(count as f64 / started_at.elapsed().as_secs_f64())
}
