//! What the tests of faults share: clients that place orders while something is wrong, and what must
//! be true when it is over.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use e2e_tests::{Pair, PairBuilder};
use futures::stream::{FuturesUnordered, StreamExt};
use reqwest::{Client, RequestBuilder};
use test_support::{eventually, http_client};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use uuid::Uuid;

use super::WAIT_TIMEOUT;
use super::http::{Answer, order_of, try_send};
use test_support::rows::count;

/// Between two orders.
const PACE: Duration = Duration::from_millis(100);

/// Without a bound, a slow machine would get a growing backlog, which makes it slower still.
const MAX_IN_FLIGHT: usize = 16;

/// A 503 comes within the timeouts for a connection and a lock. A success takes as long as its round trips.
const REFUSAL_DEADLINE: Duration = Duration::from_secs(15);

/// A pair in which the first failure that counts is the last: an event is failed, or a dead letter.
pub fn unforgiving() -> PairBuilder {
    Pair::builder()
        .setting("RELAY_MAX_ATTEMPTS", "1")
        .setting("RELAY_BACKOFF_BASE", "10ms")
        .setting("RELAY_BACKOFF_MAX", "100ms")
        .setting("CONSUMER_MAX_ATTEMPTS", "1")
        .setting("CONSUMER_BACKOFF_BASE", "10ms")
        .setting("CONSUMER_BACKOFF_MAX", "100ms")
}

/// What clients were answered.
pub struct Placed {
    pub orders: BTreeSet<Uuid>,
    /// How often one was asked to come back.
    pub turned_away: usize,
}

/// Places orders with all instances in turn for as long as `trouble` lasts, and cancels every fourth.
/// Each client asks again, under its key, until it is answered.
pub async fn while_orders_come<T>(pair: &Pair, trouble: impl Future<Output = T>) -> (Placed, T) {
    Clients::new().run(pair, trouble).await
}

/// The clients of [`while_orders_come`], for a test that watches their counters.
pub struct Clients {
    http: Client,
    /// Responses with 503.
    pub turned_away: AtomicUsize,
    /// Retries that found their order committed.
    pub replayed: AtomicUsize,
}

impl Clients {
    pub fn new() -> Self {
        Self { http: http_client(), turned_away: AtomicUsize::new(0), replayed: AtomicUsize::new(0) }
    }

    pub async fn run<T>(&self, pair: &Pair, trouble: impl Future<Output = T>) -> (Placed, T) {
        let urls: Vec<String> = pair.orders.iter().map(|service| service.url("/orders")).collect();
        let mut placing = FuturesUnordered::new();
        let mut orders = BTreeSet::new();
        let mut pace = interval(PACE);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut turns = urls.iter().cycle().zip(1..);
        let mut trouble = std::pin::pin!(trouble);
        let outcome = loop {
            tokio::select! {
                outcome = &mut trouble => break outcome,
                Some(id) = placing.next() => { orders.insert(id); }
                _ = pace.tick(), if placing.len() < MAX_IN_FLIGHT => {
                    let (url, number) = turns.next().expect("they go round");
                    placing.push(self.place(url, number % 4 == 0));
                }
            }
        };
        while let Some(id) = placing.next().await {
            orders.insert(id);
        }
        (Placed { orders, turned_away: self.turned_away.load(Ordering::Relaxed) }, outcome)
    }

    async fn place(&self, orders_url: &str, is_cancelled: bool) -> Uuid {
        let (key, order) = (Uuid::new_v4().to_string(), order_of(Uuid::new_v4()));
        let place = || self.http.post(orders_url).header("Idempotency-Key", &key).json(&order);
        let answer = self.until_answered(201, place).await;
        if answer.header("idempotency-replayed").is_some() {
            self.replayed.fetch_add(1, Ordering::Relaxed);
        }
        let id = answer.json()["id"].as_str().expect("an order has an id").to_owned();
        if is_cancelled {
            self.until_answered(200, || self.http.post(format!("{orders_url}/{id}/cancel"))).await;
        }
        id.parse().expect("it is a UUID")
    }

    /// Until then the request may get 503, or no answer from a service that does not run.
    async fn until_answered(&self, status: u16, request: impl Fn() -> RequestBuilder) -> Answer {
        eventually(3 * WAIT_TIMEOUT, "a client is answered", async || {
            let asked = Instant::now();
            let answer = try_send(request()).await.map_err(|error| error.to_string())?;
            if answer.status == status {
                return Ok(answer);
            }
            answer.problem(503);
            assert!(asked.elapsed() < REFUSAL_DEADLINE, "after {:?}: {answer:?}", asked.elapsed());
            self.turned_away.fetch_add(1, Ordering::Relaxed);
            // Without this wait, the clients of a long outage would ask so often that the machine has no time for the rest.
            let retry_after = answer.header("retry-after").expect("it says when to come back");
            sleep(Duration::from_secs(retry_after.parse().expect("in seconds"))).await;
            Err(answer.body)
        })
        .await
    }
}

/// Waits until five more orders have been paid.
pub async fn more_orders_are_paid(pair: &Pair) {
    let paid = async || -> sqlx::Result<i64> {
        sqlx::query_scalar("SELECT count(*) FROM orders WHERE status IN ('paid', 'refunded')")
            .fetch_one(&pair.orders_db)
            .await
    };
    let before = eventually(WAIT_TIMEOUT, "the database answers", paid).await;
    eventually(3 * WAIT_TIMEOUT, "more orders are paid", async || match paid().await {
        Ok(now) if now >= before + 5 => Ok(()),
        other => Err(other),
    })
    .await;
}

/// No event's publishing was counted as failed, by either relay.
pub async fn no_event_is_blamed(pair: &Pair) {
    for db in [&pair.orders_db, &pair.payments_db] {
        assert_eq!(count(db, "attempts > 0 OR failed_at IS NOT NULL").await, 0);
    }
}
