//! The shop built on outbox-core.

use std::time::Duration;

use anyhow::Result;
use outbox_core::config::Backoff;
use outbox_core::{
    Broker, DomainEvent, EventContext, Handler, HandlerError, Handlers, Outbox, Received, Runtime,
    RuntimeConfig, Subscription, Transaction,
};
use serde::{Deserialize, Serialize};
use tokio_util::sync::CancellationToken;

use super::process::{ACK_TIMEOUT, ACK_WAIT, BILLING, Process};
use super::shop::{charge, save, stream_config};

/// Short waits, so that a run takes seconds.
const BACKOFF: Backoff = Backoff {
    base: Duration::from_millis(50),
    max: Duration::from_millis(200),
};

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
    let mut tx = Outbox::new(process.db.clone())
        .begin(&EventContext::new(format!("order {order}")))
        .await?;
    let next = "INSERT INTO orders VALUES ($1, 1)
                ON CONFLICT (id) DO UPDATE SET version = orders.version + 1 RETURNING version";
    let sequence = sqlx::query_scalar(next)
        .bind(order)
        .fetch_one(&mut *tx)
        .await?;
    save(&mut tx, order, status).await?;
    tx.append(
        order,
        sequence,
        &OrderChanged {
            order_id: order,
            status: status.to_owned(),
        },
    )?;
    process.crash_point("before the commit", order).await;
    tx.commit().await?;
    process.crash_point("after the commit", order).await;
    Ok(())
}

/// Publishes the outbox.
pub async fn relay(process: &Process) -> Result<()> {
    let mut config = RuntimeConfig::default();
    config.stream = stream_config();
    config.relay.lease = ACK_TIMEOUT + Duration::from_millis(200);
    config.relay.publish_timeout = ACK_TIMEOUT;
    config.relay.poll_max = Duration::from_millis(50);
    config.relay.backoff = BACKOFF;
    let broker = Broker::connect(&process.broker_url, "orders").await?;
    Runtime::new(Outbox::new(process.db.clone()), broker, config)
        .with_stream(process.stream.clone())
        .run(CancellationToken::new())
        .await?;
    Ok(())
}

/// Charges the customers through the inbox.
pub async fn consume(process: &Process) -> Result<()> {
    let mut config = RuntimeConfig::default();
    config.consumer.ack_wait = ACK_WAIT;
    config.consumer.backoff = BACKOFF;
    let broker = Broker::connect(&process.broker_url, BILLING).await?;
    let subscription = Subscription::new(process.stream.clone(), BILLING);
    let handlers = Handlers::new()
        .on::<OrderChanged>(Billing(process.clone()))
        .ignoring(&[]);
    Runtime::new(Outbox::new(process.db.clone()), broker, config)
        .with_consumer(subscription, handlers)
        .run(CancellationToken::new())
        .await?;
    Ok(())
}

struct Billing(Process);

impl Handler<OrderChanged> for Billing {
    async fn handle(
        &self,
        tx: &mut Transaction,
        event: &Received<OrderChanged>,
    ) -> Result<(), HandlerError> {
        charge(tx, event.data.order_id, &event.data.status).await?;
        self.0
            .crash_point("before the commit", event.data.order_id)
            .await;
        Ok(())
    }
}
