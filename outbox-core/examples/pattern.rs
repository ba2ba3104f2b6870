//! The whole pattern with only sqlx and async-nats: `cargo run --example pattern`.
//!
//! It is correct for one relay and one consumer. The library adds several of each, order, retries
//! and recovery.

use anyhow::{Result, anyhow};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, stream};
use futures::StreamExt;
use sqlx::PgPool;

const PRODUCER_TABLES: &str = "
    CREATE TABLE orders (id text PRIMARY KEY);
    CREATE TABLE outbox (
        event_id  text    PRIMARY KEY DEFAULT gen_random_uuid(),
        payload   text    NOT NULL,
        published boolean NOT NULL DEFAULT false
    )";

const CONSUMER_TABLES: &str = "
    CREATE TABLE shipments (order_id text NOT NULL);
    CREATE TABLE processed_events (event_id text PRIMARY KEY)";

/// The outbox: the change and its event commit together or not at all.
async fn place_order(db: &PgPool, id: &str) -> Result<()> {
    let mut tx = db.begin().await?;
    sqlx::query("INSERT INTO orders VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    sqlx::query("INSERT INTO outbox (payload) VALUES ($1)")
        .bind(id)
        .execute(&mut *tx)
        .await?;
    Ok(tx.commit().await?)
}

/// The relay marks an event only after the broker's ack. A crash between the two sends it again.
async fn relay(db: &PgPool, broker: &jetstream::Context) -> Result<()> {
    let events: Vec<(String, String)> =
        sqlx::query_as("SELECT event_id, payload FROM outbox WHERE NOT published")
            .fetch_all(db)
            .await?;
    for (event_id, payload) in events {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("event-id", event_id.as_str());
        let ack = broker
            .publish_with_headers("orders.OrderCreated", headers, payload.into())
            .await?;
        ack.await?;
        sqlx::query("UPDATE outbox SET published = true WHERE event_id = $1")
            .bind(&event_id)
            .execute(db)
            .await?;
        println!("published {event_id}");
    }
    Ok(())
}

/// The inbox: the event's id commits together with its effect, so a duplicate finds it there.
async fn consume(db: &PgPool, message: jetstream::Message) -> Result<()> {
    let header = message
        .headers
        .as_ref()
        .and_then(|headers| headers.get("event-id"));
    let event_id = header.ok_or(anyhow!("no event id"))?.as_str();
    let mut tx = db.begin().await?;
    let record = sqlx::query("INSERT INTO processed_events VALUES ($1) ON CONFLICT DO NOTHING")
        .bind(event_id);
    if record.execute(&mut *tx).await?.rows_affected() == 1 {
        let order_id = str::from_utf8(&message.payload)?;
        sqlx::query("INSERT INTO shipments VALUES ($1)")
            .bind(order_id)
            .execute(&mut *tx)
            .await?;
        println!("applied   {event_id}");
    } else {
        println!("duplicate {event_id}");
    }
    tx.commit().await?;
    // Only after the commit: a crash before it must cause a redelivery.
    message.ack().await.map_err(|error| anyhow!(error))
}

#[tokio::main]
async fn main() -> Result<()> {
    // test_support only starts the servers.
    let nats = test_support::Nats::start().await?;
    let orders = PgPool::connect(&test_support::new_database("orders").await?).await?;
    let shipping = PgPool::connect(&test_support::new_database("shipping").await?).await?;
    sqlx::raw_sql(PRODUCER_TABLES).execute(&orders).await?;
    sqlx::raw_sql(CONSUMER_TABLES).execute(&shipping).await?;
    let broker = jetstream::new(async_nats::connect(nats.url()).await?);
    let stream = stream::Config {
        name: "ORDERS".into(),
        subjects: vec!["orders.*".into()],
        ..Default::default()
    };
    let durable = pull::Config {
        durable_name: Some("shipping".into()),
        ..Default::default()
    };
    let consumer: PullConsumer = broker
        .create_stream(stream)
        .await?
        .create_consumer(durable)
        .await?;

    place_order(&orders, "order-1").await?;
    relay(&orders, &broker).await?;
    // As if the relay had crashed before its mark.
    sqlx::query("UPDATE outbox SET published = false")
        .execute(&orders)
        .await?;
    relay(&orders, &broker).await?;

    let mut messages = consumer.messages().await?.take(2);
    while let Some(message) = messages.next().await {
        consume(&shipping, message?).await?;
    }
    let shipments: Vec<String> = sqlx::query_scalar("SELECT order_id FROM shipments")
        .fetch_all(&shipping)
        .await?;
    assert_eq!(shipments, ["order-1"]);
    println!("two deliveries, one shipment");
    Ok(())
}
