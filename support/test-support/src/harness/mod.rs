//! Runs your service through crashes and faults, and checks that nothing is lost or doubled.
//!
//! You write a *scenario*: an async function that gets a new id, sends requests and events one after
//! the other, and then asserts its result. The harness runs the scenario again and again while it
//! breaks things, and the scenario must pass each time.
//!
//! ```no_run
//! # async fn example(program: &str) {
//! use test_support::harness::Harness;
//! use test_support::http_client;
//!
//! // `program` is env!("CARGO_BIN_EXE_inventory-service").
//! Harness::new(program)
//!     .assert_survives(async |stack, id| {
//!         let url = stack.service.url(&format!("/stock/{id}"));
//!         stack.send(http_client().put(&url).body("10")).await;
//!         stack.send(http_client().put(format!("{url}/reservations/{id}")).body("3")).await;
//!
//!         let stock = stack.send(http_client().get(&url)).await;
//!         assert_eq!(stock["available"], 7);
//!     })
//!     .await;
//! # }
//! ```
//!
//! Enable the feature `crash-points` of this crate in your `[dev-dependencies]`. Cargo then builds
//! your service with crash points for the tests, and without them for a release.

mod crashes;
mod failure;
mod faults;
mod nats_user;
mod producer;
mod scenario;
mod stack;
mod third_party;

use std::num::NonZeroUsize;
use std::path::PathBuf;
use std::sync::LazyLock;
use std::time::Duration;

use futures::future::try_join_all;
use outbox_core::Subscription;
use serde_json::Value;
use tokio::sync::Semaphore;
use uuid::Uuid;

use self::failure::{or_panic, report, report_start};
use self::scenario::Scenario;
pub use self::stack::Stack;
pub use self::third_party::{Effect, ThirdParty};
use crate::issuer::Issuer;

/// How long the harness waits for any one thing. Only a failing test waits that long. On a slow
/// machine, raise it with `E2E_WAIT_SECONDS`.
static WAIT_TIMEOUT: LazyLock<Duration> = LazyLock::new(|| {
    let seconds = std::env::var("E2E_WAIT_SECONDS").unwrap_or("30".to_owned());
    Duration::from_secs(
        seconds
            .parse()
            .expect("E2E_WAIT_SECONDS must be a whole number, such as 120"),
    )
});

/// Among how many stacks a scenario divides its crashes and its faults. After each crash, a stack
/// waits for a lease or a redelivery, and the other stacks can use the CPU meanwhile.
const STACKS: usize = 3;

/// Limits how many scenarios of this process run at once, to one for each core. Without the limit,
/// five tests would start 15 stacks, and on two cores a correct service would miss the time limits.
static TURNS: LazyLock<Semaphore> = LazyLock::new(|| {
    let cores = std::thread::available_parallelism().map_or(1, NonZeroUsize::get);
    Semaphore::new(cores.min(MAX_CONCURRENT_SCENARIOS))
});

/// All stacks share one PostgreSQL server, whose connections would not suffice for more scenarios.
const MAX_CONCURRENT_SCENARIOS: usize = 4;

/// Describes how to start your service for a test.
#[derive(Debug)]
#[must_use]
pub struct Harness {
    program: PathBuf,
    settings: Vec<(String, String)>,
    subscriptions: Vec<Subscription>,
}

impl Harness {
    /// A harness for the service at this path, which the tests of its package know as
    /// `env!("CARGO_BIN_EXE_<its name>")`.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            settings: Vec::new(),
            subscriptions: Vec::new(),
        }
    }

    /// Gives the service a setting, such as the URL of a [`ThirdParty`].
    pub fn with_setting(mut self, variable: &str, value: &str) -> Self {
        self.settings.push((variable.to_owned(), value.to_owned()));
        self
    }

    /// Names a subscription of the service. The harness then plays the producer of that stream.
    /// Name them all, because your service is not healthy while one of its streams is missing.
    pub fn with_subscription(mut self, subscription: Subscription) -> Self {
        self.subscriptions.push(subscription);
        self
    }

    /// Starts the service with a new database and a new broker, and waits until it is healthy. Use
    /// this for your other tests, such as those of the HTTP API.
    ///
    /// If the service has a `deploy/nats.conf`, the broker allows only what that file allows.
    pub async fn start(&self) -> Stack {
        or_panic(Stack::start(self).await.map_err(report_start))
    }

    /// Does the same as [`start`](Self::start), but the service requires bearer tokens, as it does
    /// in production. Also returns one signed token for each of `claims`.
    ///
    /// Each token is valid for an hour, and has the subject `alice` unless you give it a claim `sub`.
    ///
    /// ```no_run
    /// # async fn example(harness: test_support::harness::Harness) {
    /// use serde_json::json;
    ///
    /// let claims = [json!({"sub": "alice"}), json!({"sub": "bob"})];
    /// let (stack, [alice, bob]) = harness.start_with_tokens(claims).await;
    /// let request = test_support::http_client().get(stack.service.url("/stock"));
    /// stack.send(request.bearer_auth(&alice)).await;
    /// # }
    /// ```
    ///
    /// # Panics
    /// If one of `claims` is no JSON object, or if the service does not become healthy.
    pub async fn start_with_tokens<const N: usize>(
        mut self,
        claims: [Value; N],
    ) -> (Stack, [String; N]) {
        let issuer = Issuer::start();
        let tokens = claims.map(|claims| issuer.sign(None, &claims));
        for (variable, value) in issuer.settings() {
            self = self.with_setting(variable, value);
        }
        let mut stack = self.start().await;
        stack.issuer = Some(issuer);
        (stack, tokens)
    }

    /// Runs `scenario` many times, each time with a new id:
    ///
    /// 1. Once without any fault.
    /// 2. Once with a client that repeats each request, as a client does whose response was lost.
    /// 3. Once for each time that the scenario passes a *crash point*, with a crash just there. A
    ///    crash point is a place between two steps of the library, such as `consumer.after_call`,
    ///    where your handler has called another system and has not committed yet. The two points
    ///    that begin with "outbox" lie around every commit of a `Transaction`, even one without events.
    /// 4. Several times at once, while the harness kills, stops and freezes the service, breaks its
    ///    connections and crashes the broker.
    ///
    /// To save time, the harness divides the crashes and the faults among three stacks that run at
    /// once, each with its own service, database and broker. So a run must not need what an earlier
    /// run has stored.
    ///
    /// After each run, the harness also runs the timeouts that are still scheduled. Then it checks
    /// that the run has published the same types of event as the first run. It finds these events
    /// by the id, so use the id in their keys or in their payloads.
    ///
    /// The harness also checks that no event becomes a dead letter, that no aggregate skips a
    /// sequence, that each timeout has a working handler, and that the service's `deploy/nats.conf`
    /// lacks no permission.
    ///
    /// # When a scenario fails
    /// In the message, "pass 3" means the third time that the service has reached a crash point. If
    /// the message names `FAULT_SEED`, set that variable to run the same faults again.
    ///
    /// The harness waits 30 seconds for the start and for each step. If that time has passed, read
    /// what it has last seen, which is often the fault itself. The message shows only an event's last
    /// error. A few tries that end in the 503 or the closed connection of `ThirdParty` are normal, but
    /// dozens mean that the tries in between fail in your own code, so run the test again to see that
    /// error. If you see no fault, run the test alone, or raise `E2E_WAIT_SECONDS`.
    ///
    /// # Panics
    /// If a run fails, or if `outboxctl status` or `outboxctl audit` would report a problem. The
    /// message begins with what the harness had done to the service, and ends with the service's
    /// log.
    pub async fn assert_survives(&self, scenario: impl AsyncFn(&Stack, Uuid)) {
        let _turn = TURNS.acquire().await;
        let stacks = try_join_all((0..STACKS).map(|_| Stack::start(self))).await;
        let stacks = or_panic(stacks.map_err(report_start));
        let result = run_all(&stacks, scenario).await;
        // The error has the log of the service that has failed. During a panic, all three services
        // would print their logs too.
        drop(stacks);
        or_panic(result);
    }
}

async fn run_all(stacks: &[Stack], steps: impl AsyncFn(&Stack, Uuid)) -> anyhow::Result<()> {
    let first = &stacks[0];
    let scenario = Scenario::first_run(first, steps)
        .await
        .map_err(|error| report("without any fault", first, &error))?;
    let crashes = crashes::plan(first)?;
    let repeating = "when a client repeats its requests, even while they still run";
    scenario
        .run_with_repeated_requests(first)
        .await
        .map_err(|error| report(repeating, first, &error))?;
    // The faults come last, because a crash point says more exactly where a bug is.
    crashes::run_each(&scenario, stacks, &crashes).await?;
    faults::inject_each_fault(&scenario, stacks).await
}
