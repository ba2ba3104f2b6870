//! The relay: publishes committed events, in the order of each aggregate.
//!
//! It repeats three steps, and holds no transaction between them:
//!
//! 1. **Claim** a batch of events under a lease. The SQL function `outbox_claim` has the order
//!    rule.
//! 2. **Publish** them. Within an aggregate, an event goes out behind the one before it.
//! 3. **Mark** those that the broker has acknowledged.
//!
//! If the relay dies between two steps, the lease expires, and another relay claims the events. It
//! cannot know whether they were published, so it publishes them, perhaps again. That is why
//! delivery is at least once, and why consumers need an inbox.
//!
//! ```text
//! Transaction::commit --Wakeup--+       +--spawn--> batch task: publish, mark --+
//!                               v       |           (up to four at once,        |
//! poll timer -------------> claim loop -+            each renews its lease)     |
//!                             ^   ^                                             |
//! reconciler --StreamFence----+   +------------- JoinSet: BatchReport ----------+
//! ```
//!
//! Read `batch` and `publish` next. You can skip `schedule`, `atomic` and `wakeup`, which only add
//! speed, and `fence`, which is for a broker that loses data.

mod atomic;
mod batch;
pub(crate) mod fence;
mod lease;
pub(crate) mod publish;
mod schedule;
pub(crate) mod store;
pub(crate) mod stored;
pub(crate) mod wakeup;

use std::sync::Arc;

use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use self::batch::Batch;
pub use self::batch::BatchReport;
use self::fence::StreamFence;
use self::lease::Lease;
use self::publish::Publisher;
use self::schedule::PollSchedule;
use self::store::Claim;
pub use self::wakeup::{Wakeup, receive_wakeups};
use crate::config::{ConfigError, RelayConfig};
use crate::crash_point;
use crate::db::with_db_timeout;
use crate::nats::stream::OutboxStream;
use crate::outbox::Outbox;
use crate::telemetry::metric;
use crate::util::sync::resume_panic;

/// While some batches wait for the broker, the relay claims and marks others.
const MAX_IN_FLIGHT: usize = 4;

type Batches = JoinSet<sqlx::Result<BatchReport>>;

/// Publishes one service's outbox. Any number of relays may share an outbox.
///
/// [`Runtime`](crate::Runtime) runs it together with retention and recovery, and creates its
/// stream.
#[derive(Debug, Clone)]
pub struct Relay {
    pub(crate) outbox: Outbox,
    pub(crate) config: RelayConfig,
    pub(crate) publisher: Arc<Publisher>,
    pub(crate) schedule: Arc<PollSchedule>,
    /// Shows an operator which process holds a lease.
    worker: String,
}

impl Relay {
    /// A relay from `outbox` to `stream`. All relays of an outbox must have the same stream.
    pub fn new(
        outbox: Outbox,
        stream: OutboxStream,
        config: RelayConfig,
    ) -> Result<Self, ConfigError> {
        config.check()?;
        let host = std::env::var("HOSTNAME").unwrap_or_else(|_| "localhost".to_owned());
        let fence = StreamFence::new(stream.broker().clone());
        Ok(Self {
            publisher: Arc::new(Publisher {
                stream,
                fence,
                timeout: config.publish_timeout,
                trace_link: outbox.trace_link,
            }),
            schedule: Arc::new(PollSchedule::new(&config, outbox.wakeup())),
            worker: format!("{host}:{}:{:04x}", std::process::id(), fastrand::u16(..)),
            outbox,
            config,
        })
    }

    /// The outbox that it publishes.
    pub fn outbox(&self) -> &Outbox {
        &self.outbox
    }

    /// Claims, publishes and marks one batch. After an error, the events are claimed again when
    /// their lease expires.
    pub async fn run_once(&self) -> sqlx::Result<BatchReport> {
        let (claim, lease) = self.claim(true).await?;
        self.batch(claim, lease)
            .run(&CancellationToken::new())
            .await
    }

    /// Publishes until `shutdown`, and retries after every failure. Then it finishes the publishes
    /// in flight and releases the other events.
    pub async fn run(self, shutdown: CancellationToken) {
        // An alert on a counter needs its 0 before the first event.
        for name in [
            metric::BROKER_DUPLICATES,
            metric::EXPIRED_LEASES,
            metric::LOST_LEASES,
        ] {
            metrics::counter!(name).increment(0);
        }
        // Only one batch at a time has retries, so that events which time out again and again
        // cannot occupy the relay.
        let retry_slot = Arc::new(Semaphore::new(1));
        let mut batches = JoinSet::new();
        let mut failures = 0;
        loop {
            let fence_is_open = self.publisher.fence.wait_until_open();
            if shutdown.run_until_cancelled(fence_is_open).await.is_none() {
                break;
            }
            let started = self.start_batch(&mut batches, &retry_slot, &shutdown).await;
            self.outbox.health.report("relay", &started);
            let mut must_pause = started.is_err();

            for result in finished_batches(&mut batches).await {
                match result {
                    Ok(report) if report.outage => {
                        // The broker may come back without the stream, or without its end.
                        self.publisher.fence.request_verification();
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

    async fn claim(&self, include_retries: bool) -> sqlx::Result<(Claim, Lease)> {
        let db = &self.outbox.db;
        let lease = Lease::starting_now(self.config.lease);
        let filter = self.schedule.filter(include_retries);
        let claim =
            with_db_timeout(store::claim(db, &self.worker, self.config.lease, &filter)).await?;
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

/// The results of the batches that have ended. It waits only if there is no room for another batch.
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
