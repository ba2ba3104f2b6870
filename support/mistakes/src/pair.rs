//! The same three parts as this project makes them: append, relay and consumer of `outbox-core`.

use std::time::Duration;

use anyhow::Result;
use outbox_core::{
    AggregateSequence, Backoff, Broker, Consumer, ConsumerConfig, DomainEvent, Envelope, EventContext, EventHandler,
    HandlerError, Health, OutboxStream, Relay, RelayConfig, Subscription, WireError, append,
};
use serde::{Deserialize, Serialize};
use sqlx::PgTransaction;
use tokio_util::sync::CancellationToken;
use uuid::Uuid;

use super::process::{ACK_TIMEOUT, ACK_WAIT, BILLING, Process};
use super::shop::{charge, save, stream_config};

/// Short waits, so that a run takes seconds.
const BACKOFF: Backoff = Backoff { base: Duration::from_millis(50), max: Duration::from_millis(200) };

#[derive(Debug, Serialize, Deserialize)]
struct OrderChanged {
    order_id: i64,
    status: String,
}

impl DomainEvent for OrderChanged {
    const AGGREGATE: &'static str = "order";
    const TYPE: &'static str = "OrderChanged";
}

/// Stores the change and its event in one transaction, under the lock of the order's row.
pub async fn change_order(process: &Process, order: i64, status: &str) -> Result<()> {
    let mut tx = process.db.begin().await?;
    let next = "INSERT INTO orders VALUES ($1, 1)
                ON CONFLICT (id) DO UPDATE SET version = orders.version + 1 RETURNING version";
    let sequence = sqlx::query_scalar(next).bind(order).fetch_one(&mut *tx).await?;
    save(&mut tx, order, status).await?;
    let aggregate = AggregateSequence { id: Uuid::from_u128(order as u128), sequence };
    let context = EventContext::new(format!("order {order}"));
    append(&mut tx, aggregate, &OrderChanged { order_id: order, status: status.to_owned() }, &context).await?;
    process.crash_point("before the commit", order).await;
    tx.commit().await?;
    process.crash_point("after the commit", order).await;
    Ok(())
}

/// Publishes the outbox.
pub async fn relay(process: &Process) -> Result<()> {
    let mut config = RelayConfig::default();
    config.lease = ACK_TIMEOUT + Duration::from_millis(200);
    config.publish_timeout = ACK_TIMEOUT;
    config.poll_max = Duration::from_millis(50);
    config.backoff = BACKOFF;
    let broker = Broker::connect(&process.broker_url, "orders").await?;
    let stream = OutboxStream::new(broker, process.stream.clone(), stream_config(), ACK_TIMEOUT);
    Relay::new(process.db.clone(), stream, config).run(CancellationToken::new()).await;
    Ok(())
}

/// Charges the customers through the inbox.
pub async fn consume(process: &Process) -> Result<()> {
    let mut config = ConsumerConfig::default();
    config.ack_wait = ACK_WAIT;
    config.backoff = BACKOFF;
    let broker = Broker::connect(&process.broker_url, BILLING).await?;
    let subscription = Subscription::new(process.stream.clone(), BILLING);
    let consumer = Consumer::new(process.db.clone(), subscription, Billing(process.clone()), config);
    consumer.run(broker, Health::default(), CancellationToken::new()).await;
    Ok(())
}

struct Billing(Process);

impl EventHandler for Billing {
    type Event = OrderChanged;

    fn decode(&self, envelope: &Envelope) -> Result<Option<OrderChanged>, WireError> {
        envelope.payload(1).map(Some)
    }

    async fn handle(&self, tx: &mut PgTransaction<'_>, _: &Envelope, event: &OrderChanged) -> Result<(), HandlerError> {
        charge(tx, event.order_id, &event.status).await?;
        self.0.crash_point("before the commit", event.order_id).await;
        Ok(())
    }
}
