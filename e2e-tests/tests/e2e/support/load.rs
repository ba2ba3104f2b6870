//! Load generation and assertions for fault tests.

use std::collections::BTreeSet;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use e2e_tests::{Pair, PairBuilder};
use futures::stream::{FuturesUnordered, StreamExt};
use reqwest::{Client, RequestBuilder};
use test_support::rows::count;
use test_support::{await_rows, eventually, http_client};
use tokio::time::{Instant, MissedTickBehavior, interval, sleep};
use uuid::Uuid;

use super::WAIT_TIMEOUT;
use super::http::{Response, order_of, try_send};

const ORDER_INTERVAL: Duration = Duration::from_millis(100);

/// Without a bound, a slow machine would get a growing backlog, which makes it slower still.
const MAX_IN_FLIGHT: usize = 16;

/// How many orders may be pending before [`Clients::paced`] place the next one.
const MAX_PENDING: usize = 20;

/// A 503 comes within the timeouts for a connection and a lock. A success takes as long as its
/// round trips.
const REJECTION_TIMEOUT: Duration = Duration::from_secs(15);

/// The first counted failure marks an event as failed or dead-letters it.
pub fn single_attempt_pair() -> PairBuilder {
    Pair::builder()
        .setting("RELAY_MAX_ATTEMPTS", "1")
        .setting("RELAY_BACKOFF_MAX", "100ms")
        .setting("CONSUMER_MAX_ATTEMPTS", "1")
        .setting("CONSUMER_BACKOFF_MAX", "100ms")
}

pub struct Placed {
    pub orders: BTreeSet<Uuid>,
    /// Responses with 503.
    pub rejections: usize,
}

/// Places orders round-robin, with retries, until `fault` completes. Cancels every fourth.
pub async fn under_load<T>(pair: &Pair, fault: impl Future<Output = T>) -> (Placed, T) {
    Clients::new().run(pair, fault).await
}

/// The clients of [`under_load`], for a test that watches their counters.
pub struct Clients {
    http: Client,
    is_paced: bool,
    /// Responses with 503.
    pub rejections: AtomicUsize,
    /// Retries that found their order committed.
    pub replayed: AtomicUsize,
}

impl Clients {
    pub fn new() -> Self {
        Self {
            http: http_client(),
            is_paced: false,
            rejections: AtomicUsize::new(0),
            replayed: AtomicUsize::new(0),
        }
    }

    /// Clients that slow down while the payments are behind. A test that waits for the consumers under
    /// load needs these, because on a busy machine the backlog would grow for as long as it waits.
    pub fn paced() -> Self {
        Self {
            is_paced: true,
            ..Self::new()
        }
    }

    pub async fn run<T>(&self, pair: &Pair, fault: impl Future<Output = T>) -> (Placed, T) {
        let urls: Vec<String> = pair
            .orders
            .iter()
            .map(|service| service.url("/orders"))
            .collect();
        let mut in_flight = FuturesUnordered::new();
        let mut orders = BTreeSet::new();
        let mut pace = interval(ORDER_INTERVAL);
        pace.set_missed_tick_behavior(MissedTickBehavior::Delay);
        let mut targets = urls.iter().cycle().zip(1..);
        let mut fault = std::pin::pin!(fault);
        let outcome = loop {
            tokio::select! {
                outcome = &mut fault => break outcome,
                Some(id) = in_flight.next() => { orders.insert(id); }
                _ = pace.tick(), if in_flight.len() < MAX_IN_FLIGHT => {
                    let (url, number) = targets.next().expect("they go round");
                    in_flight.push(self.place(pair, url, number % 4 == 0));
                }
            }
        };
        while let Some(id) = in_flight.next().await {
            orders.insert(id);
        }
        (
            Placed {
                orders,
                rejections: self.rejections.load(Ordering::Relaxed),
            },
            outcome,
        )
    }

    async fn place(&self, pair: &Pair, orders_url: &str, is_cancelled: bool) -> Uuid {
        if self.is_paced {
            let has_room =
                format!("SELECT count(*) < {MAX_PENDING} FROM orders WHERE status = 'pending'");
            await_rows(&pair.orders_db, &has_room, &["t"]).await;
        }
        let key = Uuid::new_v4().to_string();
        let order = order_of(Uuid::new_v4());
        let place = || {
            self.http
                .post(orders_url)
                .header("Idempotency-Key", &key)
                .json(&order)
        };
        let response = self.send_with_retries(201, place).await;
        if response.header("idempotency-replayed").is_some() {
            self.replayed.fetch_add(1, Ordering::Relaxed);
        }
        let id = response.json()["id"]
            .as_str()
            .expect("an order has an id")
            .to_owned();
        if is_cancelled {
            self.send_with_retries(200, || self.http.post(format!("{orders_url}/{id}/cancel")))
                .await;
        }
        id.parse().expect("it is a UUID")
    }

    /// Retries 503 and transport errors until the response has `status`.
    async fn send_with_retries(
        &self,
        status: u16,
        request: impl Fn() -> RequestBuilder,
    ) -> Response {
        eventually(3 * WAIT_TIMEOUT, "a client gets a response", async || {
            let started_at = Instant::now();
            let response = try_send(request())
                .await
                .map_err(|error| error.to_string())?;
            if response.status == status {
                return Ok(response);
            }
            response.problem(503);
            assert!(
                started_at.elapsed() < REJECTION_TIMEOUT,
                "after {:?}: {response:?}",
                started_at.elapsed()
            );
            self.rejections.fetch_add(1, Ordering::Relaxed);
            // Honour `Retry-After`, or retries would saturate the CPU.
            let retry_after = response
                .header("retry-after")
                .expect("it says when to retry");
            sleep(Duration::from_secs(
                retry_after.parse().expect("in seconds"),
            ))
            .await;
            Err(response.body)
        })
        .await
    }
}

/// Waits until five more orders have been paid.
pub async fn await_more_paid_orders(pair: &Pair) {
    let paid = async || -> sqlx::Result<i64> {
        sqlx::query_scalar("SELECT count(*) FROM orders WHERE status IN ('paid', 'refunded')")
            .fetch_one(&pair.orders_db)
            .await
    };
    let before = eventually(WAIT_TIMEOUT, "the database responds", paid).await;
    eventually(
        3 * WAIT_TIMEOUT,
        "more orders are paid",
        async || match paid().await {
            Ok(now) if now >= before + 5 => Ok(()),
            other => Err(other),
        },
    )
    .await;
}

pub async fn assert_no_failed_attempts(pair: &Pair) {
    for db in [&pair.orders_db, &pair.payments_db] {
        assert_eq!(count(db, "attempts > 0 OR failed_at IS NOT NULL").await, 0);
    }
}
