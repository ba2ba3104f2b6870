//! The relay: brings committed events to the stream, in the order of each aggregate.
//!
//! One turn claims events under a lease, publishes them outside any transaction, and settles them. A relay may
//! die between any two of these steps. Then another relay claims its events once the lease has run out, and
//! publishes them, perhaps again.

// One turn: claim, publish, mark.
pub(crate) mod batch;
pub(crate) mod in_flight;
pub(crate) mod lease;
pub(crate) mod outbox;
pub(crate) mod pace;
pub(crate) mod publish;
pub(crate) mod search;
pub(crate) mod source;
pub(crate) mod stored;

// The stream may forget events.
pub(crate) mod compare;
pub(crate) mod comparison;
pub(crate) mod stream_loss;

// Events from the write-ahead log.
pub(crate) mod wal;

use std::sync::{Arc, Mutex, PoisonError};

use sqlx::PgPool;
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::config::RelayConfig;
use crate::crash_point;
use crate::database::with_second_try;
use crate::health::{Health, error_chain};
use crate::measure;
use crate::relay::batch::{Batch, BatchReport};
use crate::relay::compare::compare_if_due;
use crate::relay::comparison::Comparison;
use crate::relay::in_flight::{InFlight, finish};
use crate::relay::lease::Lease;
use crate::relay::outbox::{Claim, RelayError};
use crate::relay::pace::{Next, Pace, Turn};
use crate::relay::publish::PUBLISHING;
use crate::relay::search::Search;
use crate::relay::wal::{Handover, WalConfig, WalError, WalFollower, follow};
use crate::stream::OutboxStream;
use crate::trace::TraceLink;
use crate::wakeup::Wakeup;

/// How many batches may be in flight when the relay claims the next one: while some wait for the broker, others are
/// settled.
const BATCHES_IN_FLIGHT: usize = 3;

/// Publishes one service's outbox. Any number of relays may share an outbox.
#[derive(Debug)]
pub struct Relay {
    db: PgPool,
    stream: OutboxStream,
    config: RelayConfig,
    worker: String,
    wakeup: Wakeup,
    trace_link: TraceLink,
    health: Health,
    search: Mutex<Search>,
    comparison: Comparison,
    wal: Option<WalConfig>,
    handover: Handover,
}

impl Relay {
    /// A relay of the outbox in `db` to `stream`. All relays of an outbox must have the same stream.
    pub fn new(db: PgPool, stream: OutboxStream, config: RelayConfig) -> Self {
        // An operator reads in a lease which process of which host holds it.
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "localhost".to_owned());
        let worker = format!("{host}:{}:{:04x}", std::process::id(), fastrand::u16(..));
        Self {
            db,
            stream,
            config,
            worker,
            wakeup: Wakeup::default(),
            trace_link: TraceLink::default(),
            health: Health::default(),
            search: Mutex::new(Search::everything()),
            comparison: Comparison::default(),
            wal: None,
            handover: Handover::default(),
        }
    }

    /// Reports to `health` whether the relay can claim, publish and mark events.
    #[must_use]
    pub fn with_health(self, health: Health) -> Self {
        Self { health, ..self }
    }

    /// Joins the spans of this relay to the traces of the requests that caused them.
    #[must_use]
    pub fn with_trace_link(self, trace_link: TraceLink) -> Self {
        Self { trace_link, ..self }
    }

    /// Publishes events as the write-ahead log reports them, and polls for the others.
    #[must_use]
    pub fn with_wal(self, wal: impl Into<Option<WalConfig>>) -> Self {
        Self { wal: wal.into(), ..self }
    }

    /// Wakes this relay. Code that commits events calls [`Wakeup::notify`] after the commit.
    pub fn wakeup(&self) -> Wakeup {
        self.wakeup.clone()
    }

    /// Claims, publishes and settles one batch. On a new connection to the broker, and every ten seconds, it first
    /// compares the outbox with the stream, and makes ready again what the stream forgot.
    ///
    /// # Errors
    /// [`RelayError`]; a relay claims the events again once their lease has run out.
    pub async fn run_once(&self) -> Result<BatchReport, RelayError> {
        compare_if_due(&self.comparison, &self.db, &self.stream).await?;
        let (claim, lease) = self.claim().await?;
        let batch = Batch { relay: self, claim: &claim, lease: &lease, shutdown: &CancellationToken::new() };
        batch.publish_and_settle().await
    }

    /// Begins to follow the write-ahead log, one batch after the other. [`Relay::run`] does so if the relay was made
    /// [`with_wal`](Relay::with_wal). The follower publishes nothing before the relay has compared the outbox with the
    /// stream: call [`Relay::run_once`] before.
    ///
    /// # Errors
    /// [`WalError`] says what is missing.
    pub async fn follow_wal<'a>(&'a self, wal: &'a WalConfig) -> Result<WalFollower<'a>, WalError> {
        WalFollower::open(self, wal).await
    }

    /// Publishes until `shutdown`. Then it finishes the publishes in flight and releases the events that it has
    /// not tried. It tries again after every failure.
    pub async fn run(self, shutdown: CancellationToken) {
        register_counters();
        if let Err(error) = self.config.check() {
            self.health.fail("settings of the relay", error.to_string());
        }
        let relay = Arc::new(self);
        let following = async {
            if let Some(wal) = &relay.wal {
                follow(&relay, wal, &shutdown).await;
            }
        };
        tokio::join!(Arc::clone(&relay).poll(&shutdown), following);
    }

    async fn poll(self: Arc<Self>, shutdown: &CancellationToken) {
        let relay = self;
        let mut in_flight = InFlight::new();
        let mut pace = Pace::new(&relay.config);
        while !shutdown.is_cancelled() {
            let preparing = relay.prepare(pace.outages);
            let turn = match shutdown.run_until_cancelled(preparing).await {
                Some(Ok(())) => relay.claim_and_publish(&mut in_flight, pace.outages > 0, shutdown).await,
                Some(Err(error)) => Err(error),
                None => break,
            };
            let next = pace.after(turn, &relay.config);
            shutdown.run_until_cancelled(relay.wait_for(next)).await;
        }
        if let Err(error) = finish(&mut in_flight, 0).await {
            tracing::warn!(error = error_chain(&error), "a batch was not settled; its leases run out");
        }
    }

    /// After an outage, or on a new connection, waits for the stream and compares it with the outbox.
    async fn prepare(&self, outages: u32) -> Result<(), RelayError> {
        let broker = self.stream.broker();
        if outages > 0 || !broker.is_connected() || broker.connections() != self.comparison.connection() {
            self.wait_for_stream(outages).await;
            // The stream may have been missing until now.
            self.comparison.expire();
        }
        let compared = compare_if_due(&self.comparison, &self.db, &self.stream).await;
        self.health.report("comparison with the stream", &compared);
        compared
    }

    /// Waits, longer each time, until the broker has the stream and the stream is fit.
    async fn wait_for_stream(&self, outages: u32) {
        let broker = self.stream.broker();
        let mut failures = outages;
        loop {
            if failures > 0 {
                // A new connection ends the wait, because the broker may accept events again.
                let _ =
                    timeout(self.config.backoff.pause(failures), broker.connected_after(broker.connections())).await;
            }
            if broker.is_connected() {
                match self.stream.ensure().await {
                    Ok(()) => return,
                    Err(error) => self.health.report_failure(PUBLISHING, error_chain(&error)),
                }
            }
            failures = failures.saturating_add(1);
        }
    }

    /// Claims a batch and publishes it beside those in flight, so that the next claim does not wait for this
    /// one's acks. In an outage, one batch at a time shows whether the broker accepts events again.
    async fn claim_and_publish(
        self: &Arc<Self>,
        in_flight: &mut InFlight,
        is_outage: bool,
        shutdown: &CancellationToken,
    ) -> Result<Turn, RelayError> {
        let (claim, lease) = self.claim().await?;
        let (claimed, is_full) = (claim.events.len(), claim.is_full());
        if claimed > 0 {
            let (relay, shutdown) = (Arc::clone(self), shutdown.clone());
            in_flight.spawn(async move {
                let batch = Batch { relay: &relay, claim: &claim, lease: &lease, shutdown: &shutdown };
                batch.publish_and_settle().await
            });
        }
        let may_stay = if is_outage { 0 } else { BATCHES_IN_FLIGHT };
        let is_accepted = finish(in_flight, may_stay).await?;
        Ok(Turn { claimed, is_full, is_accepted })
    }

    async fn claim(&self) -> Result<(Claim, Lease), RelayError> {
        let (floor, batch) = {
            let mut search = self.search.lock().unwrap_or_else(PoisonError::into_inner);
            (search.floor(), search.batch(&self.config))
        };
        let lease = Lease::starting_now(self.config.lease);
        let Self { db, worker, config, .. } = self;
        let grace = self.wal.as_ref().filter(|_| self.handover.begin_claim()).map(|wal| wal.grace);
        let claim = with_second_try(|| outbox::claim(db, worker, config.lease, batch, &floor, grace)).await;
        self.health.report("relay", &claim);
        let claim = claim?;
        if !claim.left.is_empty() {
            let released = with_second_try(|| outbox::release(db, claim.lease_id, &claim.left)).await;
            if let Err(error) = released {
                tracing::debug!(error = error_chain(&error), "events were not released; their leases run out");
            }
        }
        metrics::histogram!(measure::CLAIM_SECONDS).record(lease.begun.elapsed());
        metrics::counter!(measure::EXPIRED_LEASES).increment(claim.saw.expired as u64);
        if !claim.events.is_empty() {
            metrics::histogram!(measure::CLAIMED).record(claim.events.len() as f64);
            crash_point!("relay.after_claim");
        }
        self.search.lock().unwrap_or_else(PoisonError::into_inner).learn_from(&claim);
        Ok((claim, lease))
    }

    async fn wait_for(&self, next: Next) {
        match next {
            Next::Turn => {}
            Next::Pause(wait) => sleep(wait).await,
            // While a relay reads the log, a commit is no reason to poll.
            Next::Idle(wait) if self.handover.is_read() => _ = timeout(wait, self.handover.until_left()).await,
            Next::Idle(wait) => _ = timeout(wait, self.wakeup.notified()).await,
        }
    }
}

/// An alert on a counter needs its 0 before the first event.
fn register_counters() {
    for name in [measure::BROKER_DUPLICATES, measure::EXPIRED_LEASES, measure::LOST_LEASES] {
        metrics::counter!(name).increment(0);
    }
}
