//! The promise while everything still moves: a count that anyone can watch.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use outbox_core::interval;
use sqlx::PgPool;
use time::OffsetDateTime;
use uuid::Uuid;

use crate::checker::have_come_to_their_end;
use crate::provider::Provider;

/// What became of all orders until now.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Tally {
    /// Orders that order-service has accepted.
    pub orders: usize,
    /// Orders that have not come to their end yet.
    pub on_their_way: usize,
    /// Orders that a client was promised and that do not exist, or whose payment does not come any more.
    pub lost: usize,
    /// Orders that the gateway charged twice.
    pub charged_twice: usize,
    /// Events that took effect before an earlier event of their aggregate.
    pub out_of_order: usize,
}

/// Counts what became of the orders. An order is lost if nothing has happened to it for `patience`; pass `None` while a
/// fault lasts, because then orders may wait.
///
/// # Errors
/// The databases'.
pub async fn tally(
    [orders_db, payments_db]: [&PgPool; 2],
    gateway: &Provider,
    promised: &BTreeSet<Uuid>,
    patience: Option<Duration>,
) -> anyhow::Result<Tally> {
    let payments: HashMap<Uuid, String> =
        sqlx::query_as("SELECT order_id, status FROM payments").fetch_all(payments_db).await?.into_iter().collect();
    let orders: Vec<(Uuid, String, bool)> =
        sqlx::query_as(ORDERS).bind(patience.map(interval)).fetch_all(orders_db).await?;
    let mut tally = Tally { orders: orders.len(), ..Tally::default() };
    for (id, status, is_old) in &orders {
        if !have_come_to_their_end(status, payments.get(id).map(String::as_str)) {
            *(if *is_old { &mut tally.lost } else { &mut tally.on_their_way }) += 1;
        }
    }
    let existing: BTreeSet<Uuid> = orders.into_iter().map(|(id, ..)| id).collect();
    tally.lost += promised.difference(&existing).count();
    tally.charged_twice = gateway.charged_twice();
    tally.out_of_order = out_of_order(orders_db, payments_db, "payment-service").await?
        + out_of_order(payments_db, orders_db, "order-service").await?;
    Ok(tally)
}

const ORDERS: &str = "
SELECT id, status, coalesce(updated_at < now() - $1::interval, false)
FROM orders";

/// Counts the events of `producer` that took effect at `consumer` before the event ahead of them. The time on record is that
/// of the transaction's beginning, and an event gets one only after the commit of the event ahead of it.
pub(crate) async fn out_of_order(producer: &PgPool, consumer: &PgPool, name: &str) -> anyhow::Result<usize> {
    let processed: HashMap<Uuid, OffsetDateTime> =
        sqlx::query_as("SELECT event_id, processed_at FROM processed_events WHERE consumer = $1")
            .bind(name)
            .fetch_all(consumer)
            .await?
            .into_iter()
            .collect();
    let events: Vec<(Uuid, Uuid)> = sqlx::query_as(
        "SELECT aggregate_id::uuid, event_id FROM outbox_events ORDER BY aggregate_id, aggregate_sequence",
    )
    .fetch_all(producer)
    .await?;
    let pairs = events.windows(2).filter(|pair| pair[0].0 == pair[1].0);
    // An event without its predecessor is out of order, too.
    let is_early = |pair: &&[(Uuid, Uuid)]| match (processed.get(&pair[0].1), processed.get(&pair[1].1)) {
        (Some(first), Some(second)) => second < first,
        (None, Some(_)) => true,
        (_, None) => false,
    };
    Ok(pairs.filter(is_early).count())
}
