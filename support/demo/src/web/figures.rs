//! The numbers on the home page. Background tasks sample them, because they come from servers that
//! a switch can stop, and the page must not wait for those.

use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use e2e_tests::{Tally, tally};
use outboxctl::ServiceStatus;
use outboxctl::web::Ui;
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
const SERVER_TIMEOUT: Duration = Duration::from_millis(300);

#[derive(Default)]
pub struct Figures {
    tally: Mutex<Option<Tally>>,
    backlog: Mutex<Backlog>,
    effects: Mutex<Effects>,
}

/// The messages that wait, of order-service and of payment-service.
#[derive(Clone, Default)]
pub struct Backlog {
    pub in_outbox: [u64; 2],
    pub in_stream: [u64; 2],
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

pub fn spawn_samplers(demo: &Arc<Demo>, ui: &Ui, stack: &Stack) {
    tokio::spawn(sample_tally(Arc::clone(demo)));
    tokio::spawn(sample_messages(Arc::clone(demo), ui.clone()));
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

async fn sample_messages(demo: Arc<Demo>, ui: Ui) {
    loop {
        if !matches!(
            timeout(DATABASE_TIMEOUT, read_messages(&demo, &ui)).await,
            Ok(Ok(()))
        ) {
            // The page then names no backlog, and its tally says "unknown".
            *lock(&demo.figures.backlog) = Backlog::default();
        }
        sleep(INTERVAL).await;
    }
}

async fn read_messages(demo: &Demo, ui: &Ui) -> anyhow::Result<()> {
    let mut backlog = Backlog::default();
    let mut republished = 0;
    // The pair comes first among the UI's services.
    for (number, (db, service)) in demo.databases.iter().zip(ui.services()).enumerate() {
        let status = ServiceStatus::load(service, ui.broker(), SERVER_TIMEOUT).await?;
        backlog.in_outbox[number] = status.database.states.values().sum::<i64>().unsigned_abs();
        let consumers = status
            .broker
            .stream
            .iter()
            .flat_map(|stream| &stream.consumers);
        backlog.in_stream[number] = consumers
            .map(|consumer| consumer.pending + consumer.ack_pending)
            .sum();
        republished += sqlx::query_scalar::<_, i64>(REPUBLISHED)
            .fetch_one(db)
            .await?;
    }
    let dead_letters = sqlx::query_scalar(DEAD_LETTERS)
        .bind(POISON_SOURCE)
        .fetch_all(&demo.databases[1])
        .await?;
    *lock(&demo.figures.backlog) = backlog;
    let mut effects = lock(&demo.figures.effects);
    effects.republished = republished;
    effects.dead_letters = dead_letters;
    Ok(())
}

const REPUBLISHED: &str =
    "SELECT count(*) FROM outbox_deliveries WHERE republished > 0 AND published_at IS NOT NULL";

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
