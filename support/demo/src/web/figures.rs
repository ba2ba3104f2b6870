//! The numbers on the home page. Background tasks sample them, because they come from servers that
//! a switch can stop, and the page must not wait for those.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use e2e_tests::{Tally, tally};
use test_support::http_client;
use tokio::time::{sleep, timeout};
use uuid::Uuid;

use super::Demo;
use super::faults::lock;
use super::injections::POISON_SOURCE;
use crate::stack::Stack;

/// An order to which nothing has happened for this time is lost.
const LOSS_TIMEOUT: Duration = Duration::from_secs(60);
const INTERVAL: Duration = Duration::from_secs(1);
const DATABASE_TIMEOUT: Duration = Duration::from_secs(5);

#[derive(Default)]
pub struct Figures {
    tally: Mutex<Option<Tally>>,
    backlog: Mutex<Backlog>,
    effects: Mutex<Effects>,
}

/// The messages that wait, of order-service and of payment-service.
#[derive(Clone, Default)]
pub struct Backlog {
    pub in_outbox: [i64; 2],
    pub in_stream: [i64; 2],
}

/// What the faults have caused so far.
#[derive(Clone, Default)]
pub struct Effects {
    pub republished: i64,
    pub duplicates: u64,
    /// Of the poison messages, oldest first.
    pub dead_letters: Vec<Uuid>,
}

impl Figures {
    /// `None` if the databases cannot be read.
    pub fn tally(&self) -> Option<Tally> {
        lock(&self.tally).clone()
    }

    pub fn backlog(&self) -> Backlog {
        lock(&self.backlog).clone()
    }

    pub fn effects(&self) -> Effects {
        lock(&self.effects).clone()
    }
}

pub fn spawn_samplers(demo: &Arc<Demo>, stack: &Stack) {
    tokio::spawn(sample_tally(Arc::clone(demo)));
    tokio::spawn(sample_messages(Arc::clone(demo)));
    for service in [&stack.orders, &stack.payments] {
        tokio::spawn(count_duplicates(
            Arc::clone(demo),
            service.admin_url("/metrics"),
        ));
    }
}

async fn sample_tally(demo: Arc<Demo>) {
    loop {
        let started_at = Instant::now();
        let loss_timeout = demo
            .faults
            .time_since_fault()
            .filter(|calm| *calm > LOSS_TIMEOUT)
            .map(|_| LOSS_TIMEOUT);
        let accepted = demo.shop.accepted();
        let count = tally(
            demo.databases.each_ref(),
            &demo.gateway,
            &accepted,
            loss_timeout,
        );
        let tally = timeout(DATABASE_TIMEOUT, count).await;
        *lock(&demo.figures.tally) = tally.ok().and_then(Result::ok);
        // The count reads every order, so it pauses for longer as the orders grow.
        sleep((started_at.elapsed() * 10).clamp(INTERVAL, DATABASE_TIMEOUT)).await;
    }
}

async fn sample_messages(demo: Arc<Demo>) {
    loop {
        if !matches!(
            timeout(DATABASE_TIMEOUT, read_messages(&demo)).await,
            Ok(Ok(()))
        ) {
            // The page then names no backlog, and its tally says "unknown".
            *lock(&demo.figures.backlog) = Backlog::default();
        }
        sleep(INTERVAL).await;
    }
}

/// A message waits for its consumer from its publication until the inbox has passed it. The broker's
/// count would not do, because it ends when a message is parked.
async fn read_messages(demo: &Demo) -> sqlx::Result<()> {
    let [orders, payments] = &demo.databases;
    let mut backlog = Backlog::default();
    let mut republished = 0;
    for (number, (producer, consumer, source)) in [
        (orders, payments, "/order-service"),
        (payments, orders, "/payment-service"),
    ]
    .into_iter()
    .enumerate()
    {
        let (unpublished, published, again): (i64, i64, i64) =
            sqlx::query_as(DELIVERIES).fetch_one(producer).await?;
        let passed = sqlx::query_scalar(PASSED).bind(source);
        let passed: i64 = passed.fetch_one(consumer).await?;
        backlog.in_outbox[number] = unpublished;
        backlog.in_stream[number] = published - passed;
        republished += again;
    }
    let dead_letters = sqlx::query_scalar(DEAD_LETTERS)
        .bind(POISON_SOURCE)
        .fetch_all(payments)
        .await?;
    *lock(&demo.figures.backlog) = backlog;
    let mut effects = lock(&demo.figures.effects);
    effects.republished = republished;
    effects.dead_letters = dead_letters;
    Ok(())
}

const DELIVERIES: &str = "
SELECT count(*) - count(published_at), count(published_at), count(published_at) FILTER (WHERE republished > 0)
FROM outbox_deliveries";

const PASSED: &str =
    "SELECT coalesce(sum(last_sequence), 0)::bigint FROM inbox_sequences WHERE source = $1";

const DEAD_LETTERS: &str =
    "SELECT dead_letter_id FROM dead_letters WHERE source = $1 ORDER BY dead_at";

/// A duplicate changes nothing in a database, so only the metrics of its service know of it.
async fn count_duplicates(demo: Arc<Demo>, url: String) {
    let http = http_client();
    let mut previous = 0;
    loop {
        let metrics = async { http.get(&url).timeout(INTERVAL).send().await?.text().await };
        if let Ok(metrics) = metrics.await {
            let count: u64 = metrics
                .lines()
                .filter(|line| line.starts_with("inbox_deliveries_total"))
                .filter(|line| line.contains(r#"outcome="duplicate""#))
                .filter_map(|line| line.rsplit(' ').next()?.parse::<u64>().ok())
                .sum();
            // After a restart, the counter begins at zero.
            let new = count.checked_sub(previous).unwrap_or(count);
            // The page presents the count as the effect of its switches.
            if demo.faults.switches().requests > 0 {
                lock(&demo.figures.effects).duplicates += new;
            }
            previous = count;
        }
        sleep(INTERVAL).await;
    }
}
