//! The whole pattern in one file, with only sqlx and async-nats: `cargo run --example pattern`.
//!
//! One service takes orders, and another service must ship each order once. No transaction spans a
//! database and a broker, so the pattern has three steps:
//!
//! 1. `place_order` stores the order and its event in one transaction.
//! 2. `relay` publishes the stored event. After a crash, the relay may publish the event again.
//! 3. `consume` applies the event, and ignores an event that has already been applied.
//!
//! This file is correct for one relay and one consumer. The library adds what production needs:
//! several relays and consumers, events that take effect in order, retries, and recovery from lost
//! data.

use anyhow::{Result, anyhow};
use async_nats::jetstream::consumer::{PullConsumer, pull};
use async_nats::jetstream::{self, stream};
use futures::StreamExt;
use sqlx::PgPool;

const PRODUCER_TABLES: &str = "
    CREATE TABLE orders (id text PRIMARY KEY);
    CREATE TABLE outbox (
        id        bigserial PRIMARY KEY,
        event_id  text      NOT NULL DEFAULT gen_random_uuid(),
        payload   text      NOT NULL,
        published boolean   NOT NULL DEFAULT false
    );
    -- Published events stay in the table, so without this partial index every poll of the relay
    -- would read the whole history. The index holds only the events that still wait.
    CREATE INDEX outbox_unpublished ON outbox (id) WHERE NOT published";

const CONSUMER_TABLES: &str = "
    CREATE TABLE shipments (order_id text NOT NULL);
    CREATE TABLE processed_events (event_id text PRIMARY KEY)";

/// Stores the order, and stores its event in the table `outbox`. Both rows are in one transaction,
/// so a crash cannot leave an order without an event, or an event without an order.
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

/// The relay publishes the events that wait in the outbox, oldest first. Without `ORDER BY`, an
/// order's cancellation could overtake its creation.
///
/// The relay marks an event as published only after the broker has acknowledged the event, because
/// with the opposite order a crash between the two steps would lose the event. The price is that
/// such a crash now sends the event twice, so the consumer must expect duplicates.
async fn relay(db: &PgPool, broker: &jetstream::Context) -> Result<()> {
    let events: Vec<(i64, String, String)> =
        sqlx::query_as("SELECT id, event_id, payload FROM outbox WHERE NOT published ORDER BY id")
            .fetch_all(db)
            .await?;
    for (id, event_id, payload) in events {
        let mut headers = async_nats::HeaderMap::new();
        headers.insert("event-id", event_id.as_str());
        let ack = broker
            .publish_with_headers("orders.OrderCreated", headers, payload.into())
            .await?;
        ack.await?;
        sqlx::query("UPDATE outbox SET published = true WHERE id = $1")
            .bind(id)
            .execute(db)
            .await?;
        println!("published {event_id}");
    }
    Ok(())
}

/// The consumer applies each event once, with the help of an *inbox*: a record of the events that
/// have taken effect.
///
/// In this file, the inbox is the table `processed_events`. The event's id commits together with
/// the shipment, so a duplicate conflicts with the primary key and ships nothing.
/// The library keeps that table too, but for events that must take effect in order, it recognises a
/// duplicate by the order's last sequence, in the table `inbox_sequences`.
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
    // The ack comes after the commit. If the consumer crashes before the commit, the broker has no
    // ack, and so delivers the event again.
    message.ack().await.map_err(|error| anyhow!(error))
}

#[tokio::main]
async fn main() -> Result<()> {
    // `test_support` only starts PostgreSQL and NATS, and is no part of the pattern.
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
    // Pretend that the relay crashed after the publish and before the mark, so that the next run
    // publishes the event a second time.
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
