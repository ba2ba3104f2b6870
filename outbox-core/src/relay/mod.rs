//! The relay carries committed events from the outbox to the broker, and keeps the events of each
//! aggregate in order.
//!
//! When the application commits, its event is only a row in PostgreSQL. To get that row to the
//! broker, the relay repeats three steps:
//!
//! 1. **Claim** a batch of events. The claim takes a *lease* on the events: for a few seconds, no
//!    other relay may claim them. The SQL function `outbox_claim` decides which events may be
//!    claimed without breaking the order.
//! 2. **Publish** the events. Different aggregates are published concurrently, but event 2 of order
//!    42 always reaches the stream behind event 1 of order 42.
//! 3. **Mark** an event as published once the broker has confirmed that the event is stored. That
//!    confirmation is called the *ack*.
//!
//! No transaction stays open between the steps, so a slow broker holds no lock in the database.
//!
//! If the relay dies between two steps, the lease expires, and another relay claims the events. The
//! second relay cannot know whether the first relay has published them, so it publishes them,
//! perhaps for the second time. That is why delivery is at least once, and why consumers need an
//! inbox.
//!
//! This file has the claim loop, which hands each claim to a task of its own:
//!
//! ```text
//! Transaction::commit --Wakeup--+       +--spawn--> batch task: publish, mark --+
//!                               v       |           (up to four at once,        |
//! poll timer -------------> claim loop -+            each renews its lease)     |
//!                             ^   ^                                             |
//! reconciler --StreamGate-----+   +------------- JoinSet: BatchReport ----------+
//! ```
//!
//! Read `batch` and `publish` next. On a first reading you can skip `schedule`, `atomic` and
//! `notify`, which only add speed, and `gate`, which matters only when the broker loses data.

mod atomic;
mod batch;
pub(crate) mod gate;
pub(crate) mod notify;
pub(crate) mod outbox_row;
pub(crate) mod publish;
mod schedule;
pub(crate) mod store;

use std::sync::Arc;
use std::time::Instant;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::batch::Batch;
pub use self::batch::BatchReport;
use self::gate::StreamGate;
pub use self::notify::receive_wakeups;
use self::publish::Publisher;
use self::schedule::PollSchedule;
use self::store::Claim;
use crate::config::{ConfigError, RelayConfig};
use crate::crash_point;
use crate::db::lease::Lease;
use crate::db::with_db_timeout;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;
use crate::telemetry::metric;
use crate::util::sync::resume_panic;

/// Maximum number of batches that run at once. With several batches in flight, the relay can claim
/// and mark some events while others wait for the broker.
const MAX_IN_FLIGHT: usize = 4;

type Batches = JoinSet<sqlx::Result<BatchReport>>;

/// Publishes the events of one service's outbox. Any number of relays may share an outbox.
///
/// [`Runtime`](crate::Runtime) creates the stream, and runs a relay together with retention and
/// recovery.
#[derive(Debug, Clone)]
pub struct Relay {
    pub(crate) outbox: Outbox,
    pub(crate) config: RelayConfig,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) schedule: Arc<PollSchedule>,
    /// The name of this relay: host, process id and a random suffix. A claim stores the name in
    /// `locked_by`, so that an operator can see which process holds a lease.
    worker: String,
}

impl Relay {
    /// Creates a relay that publishes the events of `outbox` to `stream`. Give all relays of an
    /// outbox the same stream. Fails if `config` is invalid.
    pub fn new(
        outbox: Outbox,
        stream: OutboxStream,
        config: RelayConfig,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "localhost".to_owned());
        let gate = StreamGate::new(stream.broker().clone());
        Ok(Self {
            publisher: Arc::new(Publisher {
                stream,
                gate,
                timeout: config.publish_timeout,
                trace_link: outbox.trace_link,
            }),
            schedule: Arc::new(PollSchedule::new(&config, outbox.wakeup())),
            worker: format!("{host}:{}:{:04x}", std::process::id(), fastrand::u16(..)),
            outbox,
            config,
        })
    }

    /// The outbox whose events this relay publishes.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Claims, publishes and marks one batch, and reports what became of the events.
    ///
    /// Only a failure of the database is an error; failed publishes are counted in the report.
    /// After an error, the unmarked events are claimed again when their lease expires.
    pub async fn run_once(&self) -> sqlx::Result<BatchReport> {
        let (claim, lease) = self.claim(true).await?;
        self.batch(claim, lease)
            .run(&CancellationToken::new())
            .await
    }

    /// Publishes events until `shutdown` is cancelled, and retries after every failure.
    ///
    /// At shutdown the relay finishes the publishes that are in flight, and releases the events
    /// that it has not tried yet, so that another relay need not wait for their lease to expire.
    pub async fn run(self, shutdown: CancellationToken) {
        // Export each counter as 0 now. An alert looks for an increase, and would miss the first
        // one if the counter began at 1.
        for name in [
            metric::BROKER_DUPLICATES,
            metric::EXPIRED_LEASES,
            metric::LOST_LEASES,
        ] {
            metrics::counter!(name).increment(0);
        }
        // The alerts read the number of published events from this histogram.
        _ = metrics::histogram!(metric::APPEND_TO_ACK_SECONDS);
        // Only the batch that holds this permit may contain events that have failed before.
        // Otherwise, events that time out again and again could fill every batch in flight, and new
        // events would wait behind them.
        let retry_slot = Arc::new(Semaphore::new(1));
        let mut batches = JoinSet::new();
        let mut failures = 0;
        loop {
            let gate_is_open = self.publisher.gate.wait_until_open();
            if shutdown.run_until_cancelled(gate_is_open).await.is_none() {
                break;
            }
            let started = self.start_batch(&mut batches, &retry_slot, &shutdown).await;
            self.outbox.health.report("relay", &started);
            let mut must_pause = started.is_err();

            for result in finished_batches(&mut batches).await {
                match result {
                    Ok(report) if report.outage => {
                        // The broker may come back without the stream, or without the newest
                        // messages, so the reconciler must check the stream before we go on.
                        self.publisher.gate.request_verification();
                        must_pause = true;
                    }
                    Ok(_) => failures = 0,
                    Err(_) => must_pause = true,
                }
            }

            if must_pause {
                failures += 1;
                shutdown
                    .run_until_cancelled(sleep(self.config.backoff.pause(failures)))
                    .await;
            } else {
                shutdown.run_until_cancelled(self.schedule.wait()).await;
            }
        }
        batches.join_all().await;
    }

    /// Claims events, and spawns the task that publishes and marks them.
    async fn start_batch(
        &self,
        batches: &mut Batches,
        retry_slot: &Arc<Semaphore>,
        shutdown: &CancellationToken,
    ) -> sqlx::Result<()> {
        let retry_permit = Arc::clone(retry_slot).try_acquire_owned().ok();
        let (claim, lease) = self.claim(retry_permit.is_some()).await?;
        if claim.events.is_empty() {
            return Ok(());
        }
        let has_retries = claim.events.iter().any(|event| event.retries > 0);
        // A batch without retries gives the permit back at once, for the next claim.
        let retry_permit = retry_permit.filter(|_| has_retries);
        let relay = self.clone();
        let shutdown = shutdown.clone();
        batches.spawn(async move {
            let report = relay.batch(claim, lease).run(&shutdown).await;
            relay.schedule.finish_batch();
            drop(retry_permit);
            report
        });
        Ok(())
    }

    /// Leases the next events. The returned `Lease` tells this process how much of the lease is
    /// left.
    async fn claim(&self, include_retries: bool) -> sqlx::Result<(Claim, Lease)> {
        let db = &self.outbox.db;
        let lease = Lease::starting_at(Instant::now(), self.config.lease);
        let filter = self.schedule.filter(include_retries);
        let claim =
            with_db_timeout(store::claim(db, &self.worker, self.config.lease, &filter)).await;
        let claim = claim.inspect_err(|_| self.schedule.shrink())?;
        // These events are leased, but their payloads did not fit into memory. Release them, or
        // they would wait until the lease expires.
        if !claim.overflow.is_empty() {
            with_db_timeout(store::release(db, claim.lease_id, &claim.overflow)).await?;
        }
        self.schedule.advance(&claim, &self.config);
        metrics::histogram!(metric::CLAIM_SECONDS).record(lease.started_at.elapsed());
        metrics::counter!(metric::EXPIRED_LEASES).increment(claim.stats.expired as u64);
        if !claim.events.is_empty() {
            metrics::histogram!(metric::CLAIMED).record(claim.events.len() as f64);
            crash_point!("relay.after_claim");
        }
        Ok((claim, lease))
    }

    fn batch(&self, claim: Claim, lease: Lease) -> Batch<'_> {
        Batch {
            outbox: &self.outbox,
            publisher: &self.publisher,
            config: &self.config,
            claim,
            lease,
        }
    }
}

/// Returns the results of the batches that have ended.
///
/// If `MAX_IN_FLIGHT` batches are running, this function waits until one of them ends. That wait
/// keeps the relay from claiming faster than it can publish.
async fn finished_batches(batches: &mut Batches) -> Vec<sqlx::Result<BatchReport>> {
    let mut finished = Vec::new();
    if batches.len() >= MAX_IN_FLIGHT {
        finished.extend(batches.join_next().await);
    }
    while let Some(batch) = batches.try_join_next() {
        finished.push(batch);
    }
    finished.into_iter().map(resume_panic).collect()
}
