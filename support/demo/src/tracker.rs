//! Follows an order on outboxctl's timeline.

use std::time::Duration;

use anyhow::ensure;
use outbox_core::Broker;
use outboxctl::admin::Operator;
use outboxctl::{Component, Step, Timeline};
use sqlx::PgPool;
use test_support::terminal::{BLUE, DIM, GREEN, MAGENTA, PLAIN, YELLOW, print_line};
use test_support::wait_until;
use uuid::Uuid;

use crate::stack::Stack;

const TIMEOUT: Duration = Duration::from_secs(30);

pub struct Tracker {
    orders: PgPool,
    services: [Operator; 2],
    broker: Broker,
}

impl Tracker {
    pub async fn connect(stack: &Stack) -> anyhow::Result<Self> {
        let connect = |name| outboxctl::connect(name, &stack.postgres.url(name), "cargo dev");
        Ok(Self {
            orders: PgPool::connect(&stack.postgres.url("orders")).await?,
            services: [connect("orders")?, connect("payments")?],
            broker: Broker::connect(stack.nats.url(), "cargo-dev").await?,
        })
    }

    /// Waits until the order has the `expected` status and all its events are consumed.
    pub async fn wait_for(&self, order: Uuid, expected: &str) -> anyhow::Result<Vec<Step>> {
        wait_until(
            TIMEOUT,
            &format!("order {order} is {expected}"),
            async || {
                let status: String = sqlx::query_scalar("SELECT status FROM orders WHERE id = $1")
                    .bind(order)
                    .fetch_one(&self.orders)
                    .await?;
                ensure!(status == expected, "it is {status}");
                let steps = Timeline::correlated(
                    &self.services.each_ref(),
                    &self.broker,
                    &order.to_string(),
                )
                .await?
                .steps;
                let count = |component| {
                    steps
                        .iter()
                        .filter(|step| step.component == component)
                        .count()
                };
                ensure!(
                    count(Component::Stream).min(count(Component::Inbox))
                        >= count(Component::Outbox),
                    "events are in flight"
                );
                Ok(steps)
            },
        )
        .await
    }
}

pub fn print_steps(steps: &[Step]) {
    for Step {
        at,
        component,
        owner,
        description,
        ..
    } in steps
    {
        let elapsed = at
            .zip(steps[0].at)
            .map_or(0.0, |(at, start)| (at - start).as_seconds_f64() * 1e3);
        let color = match component {
            Component::External => GREEN,
            Component::Outbox => YELLOW,
            Component::Stream => MAGENTA,
            Component::Inbox => BLUE,
            Component::Relay | Component::Operator => DIM,
        };
        // The details after a colon would not fit.
        let summary = description.split(':').next().unwrap_or_default();
        print_line!(
            "{DIM}{elapsed:>8.1} ms{PLAIN}  {owner:<17}{color}{component:<10}{summary}{PLAIN}"
        );
    }
}

/// The end of an id, which differs where ids are made at the same time.
pub fn short(id: Uuid) -> String {
    let id = id.simple().to_string();
    format!("…{}", &id[id.len() - 8..])
}
