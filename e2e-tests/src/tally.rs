//! Live counters of orders and violations.

use std::collections::{BTreeSet, HashMap};
use std::time::Duration;

use outbox_core::internal::interval;
use sqlx::PgPool;
use uuid::Uuid;

use crate::checker::{is_final_state, out_of_order};
use crate::gateway::MockGateway;

/// Order counts so far.
#[derive(Debug, Default, Clone, PartialEq, Eq)]
pub struct Tally {
    /// Orders that order-service has accepted.
    pub orders: usize,
    /// Orders not yet in a final state.
    pub in_flight: usize,
    /// Accepted orders that are missing or stuck.
    pub lost: usize,
    /// Orders that the gateway charged twice.
    pub charged_twice: usize,
    /// Events that took effect before an earlier event of their aggregate.
    pub out_of_order: usize,
}

/// Counts orders by outcome. An unfinished order idle for `max_age` counts as lost; pass `None`
/// during a fault.
pub async fn tally(
    [orders_db, payments_db]: [&PgPool; 2],
    gateway: &MockGateway,
    accepted: &BTreeSet<Uuid>,
    max_age: Option<Duration>,
) -> anyhow::Result<Tally> {
    let payments: HashMap<Uuid, String> = sqlx::query_as("SELECT order_id, status FROM payments")
        .fetch_all(payments_db)
        .await?
        .into_iter()
        .collect();
    let orders: Vec<(Uuid, String, bool)> = sqlx::query_as(ORDERS)
        .bind(max_age.map(interval))
        .fetch_all(orders_db)
        .await?;
    let mut tally = Tally {
        orders: orders.len(),
        ..Tally::default()
    };
    for (id, status, is_old) in &orders {
        if !is_final_state(status, payments.get(id).map(String::as_str)) {
            *(if *is_old {
                &mut tally.lost
            } else {
                &mut tally.in_flight
            }) += 1;
        }
    }
    let existing: BTreeSet<Uuid> = orders.into_iter().map(|(id, ..)| id).collect();
    tally.lost += accepted.difference(&existing).count();
    tally.charged_twice = gateway.charged_twice();
    tally.out_of_order = out_of_order(orders_db, payments_db, "payment-service").await?
        + out_of_order(payments_db, orders_db, "order-service").await?;
    Ok(tally)
}

const ORDERS: &str = "
SELECT id, status, coalesce(updated_at < now() - $1::interval, false)
FROM orders";
