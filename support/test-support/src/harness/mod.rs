//! Runs your service through crashes and faults, and checks that nothing is lost or doubled.
//!
//! You describe the work of your service: a request that writes, an event that it consumes, or
//! both. The harness repeats that work with new ids while it breaks things.
//!
//! ```no_run
//! # use outbox_core::{DomainEvent, Subscription};
//! # #[derive(serde::Serialize)]
//! # struct GuestLeft { guest_id: uuid::Uuid }
//! # impl DomainEvent for GuestLeft {
//! #     const AGGREGATE: &'static str = "guest";
//! #     const TYPE: &'static str = "GuestLeft";
//! # }
//! # async fn example(program: &str, guests: Subscription) {
//! use test_support::harness::Harness;
//! use test_support::http_client;
//!
//! // `program` is env!("CARGO_BIN_EXE_booking-service").
//! let harness = Harness::new(program)
//!     .with_request(|service, id| http_client().put(service.url(&format!("/bookings/{id}"))))
//!     .with_event(
//!         guests,
//!         |id| GuestLeft { guest_id: id },
//!         "SELECT count(*) FROM invoices WHERE guest_id = $1",
//!     );
//! harness.assert_survives_crash_points().await;
//! harness.assert_survives_faults().await;
//! # }
//! ```
//!
//! Both tests end with the same checks:
//!
//! - Each request that got a 2xx response has published its events, and has published them once.
//! - Each event has taken effect exactly once.
//! - The audit, which `outboxctl audit` also runs, finds nothing.
//!
//! Enable the feature `crash-points` of this crate in your `[dev-dependencies]`. Cargo then builds
//! your service with crash points for the tests, and without them for a release.

mod crashes;
mod faults;
mod producer;
mod stack;
mod workload;

use std::path::PathBuf;
use std::time::Duration;

use outbox_core::{DomainEvent, Subscription};
use reqwest::RequestBuilder;
use serde::Serialize;
use uuid::Uuid;

pub use self::stack::Stack;
use self::workload::{ConsumedEvent, Request, Workload};
use crate::Service;

/// How long the harness waits for any one thing. Only a failing test waits that long.
const WAIT_TIMEOUT: Duration = Duration::from_secs(60);

/// The variable that repeats the faults of an earlier run.
const FAULT_SEED: &str = "FAULT_SEED";

/// A service, and the work that tests give it.
#[must_use]
pub struct Harness {
    program: PathBuf,
    settings: Vec<(String, String)>,
    requests: Vec<Request>,
    events: Vec<ConsumedEvent>,
}

impl Harness {
    /// A harness for the service at this path, which the tests of its package know as
    /// `env!("CARGO_BIN_EXE_<its name>")`.
    pub fn new(program: impl Into<PathBuf>) -> Self {
        Self {
            program: program.into(),
            settings: Vec::new(),
            requests: Vec::new(),
            events: Vec::new(),
        }
    }

    /// Gives the service a setting, such as the URL of a fake mail server.
    pub fn with_setting(mut self, variable: &str, value: &str) -> Self {
        self.settings.push((variable.to_owned(), value.to_owned()));
        self
    }

    /// Adds a request that changes data and publishes at least one event.
    ///
    /// The harness calls `request` with a new id for each write, and repeats the request with the
    /// same id until the response is 2xx, as a client does. So use the id in the path or as the
    /// idempotency key. The harness finds the write's events by the id too, so the id must be the
    /// key of their aggregate or a value in their payload.
    pub fn with_request(
        mut self,
        request: impl Fn(&Service, Uuid) -> RequestBuilder + 'static,
    ) -> Self {
        self.requests.push(Box::new(request));
        self
    }

    /// Adds an event that the service consumes. Add at least one for each of its subscriptions.
    ///
    /// The harness plays the producer: it publishes `event(id)` from an outbox of its own, as the
    /// first event of a new aggregate with the key `id`.
    ///
    /// `count_effects` is a query of the service's database. It gets the id as the `uuid` `$1`, and
    /// returns as a `bigint` how often the event has taken effect. Count something that a second
    /// run of your handler would raise to 2, because a count of rows by their primary key can only
    /// show a loss.
    pub fn with_event<E: DomainEvent + Serialize>(
        mut self,
        subscription: Subscription,
        event: impl Fn(Uuid) -> E + 'static,
        count_effects: &'static str,
    ) -> Self {
        self.events.push(ConsumedEvent {
            subscription,
            event_type: E::TYPE,
            append: Box::new(move |tx, id| tx.append(id, 1, &event(id))),
            count_effects,
        });
        self
    }

    /// Starts the service with a new database and a new broker, and waits until it is ready. Use
    /// this for your other tests, such as those of the HTTP API.
    pub async fn start(&self) -> Stack {
        or_panic(Stack::start(self).await)
    }

    /// Aborts the service at each crash point in turn, under load, and then runs the checks.
    ///
    /// A crash point is a place between two steps of the library, such as `consumer.after_commit`,
    /// where an event has taken effect and the broker does not know yet. The points of the outbox
    /// and of the polling relay apply if the service has a stream, and those of the consumer apply
    /// if you have added an event.
    ///
    /// # Panics
    /// If the service does not reach one of these points, or if a check fails.
    pub async fn assert_survives_crash_points(&self) {
        let stack = self.start().await;
        or_panic(crashes::check_each_point(&stack, self.workload()).await);
    }

    /// Kills, stops and freezes the service, breaks its connections and crashes the broker, under
    /// load, and then runs the checks.
    ///
    /// A random seed chooses the sequence of the faults and their times. A failed test prints the
    /// seed, and `FAULT_SEED=42 cargo test` repeats the faults of seed 42. The service's own timing
    /// still varies, so you may need several runs to see the same failure.
    ///
    /// # Panics
    /// If the service does not recover from a fault, or if a check fails.
    pub async fn assert_survives_faults(&self) {
        let seed = match std::env::var(FAULT_SEED) {
            Ok(seed) => seed.parse().expect("FAULT_SEED is a number"),
            Err(_) => fastrand::u64(..1_000_000),
        };
        println!("to repeat these faults, set {FAULT_SEED}={seed}");
        let stack = self.start().await;
        let faults = faults::inject_each_fault(&stack, seed);
        or_panic(self.workload().run_and_check(&stack, faults).await);
    }

    fn workload(&self) -> Workload<'_> {
        Workload {
            requests: &self.requests,
            events: &self.events,
        }
    }
}

fn or_panic<T>(result: anyhow::Result<T>) -> T {
    result.unwrap_or_else(|error| panic!("{error:#}"))
}
