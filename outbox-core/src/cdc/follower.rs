//! The *follower* is the loop that reads events from the WAL, publishes them and marks them.
//!
//! Unlike polling, the follower takes no lease and records no failure. If it cannot publish an
//! event, or dies before the mark, the event simply stays unmarked in the outbox. Polling then
//! claims the event, and takes care of any retries.

use std::time::{Duration, Instant};

use futures::StreamExt;
use futures::future::join;
use tokio::time::{sleep, timeout_at};
use tokio_util::sync::CancellationToken;

use super::error::WalError;
use super::event::WalEvent;
use super::marks::{AckBuffer, Acks, StreamState, read_stream_state};
use super::reader::WalReader;
use super::sequences::SequenceTracker;
use super::slot::{SlotStatus, is_standby};
use super::timeout::with_follower_timeout;
use crate::config::wal::WalConfig;
use crate::crash_point;
use crate::relay::Relay;
use crate::relay::outbox_row::OutboxRow;
use crate::relay::publish::{AggregateAcks, PUBLISHING};
use crate::telemetry::{error_chain, metric};

/// A full batch is the sign of a burst, after which the follower leaves all events to polling for
/// this long. Polling works through a burst faster, because it has several batches in flight. If
/// the follower went on as well, the two would publish the same events.
const BURST_PAUSE: Duration = Duration::from_secs(1);

/// Interval between checks of the slot.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);

/// Interval between attempts to take over as the WAL reader.
const TAKEOVER_INTERVAL: Duration = Duration::from_secs(1);

/// Follows the WAL of one outbox.
#[derive(Debug)]
pub struct WalFollower<'a> {
    relay: &'a Relay,
    wal: &'a WalConfig,
    reader: WalReader,
    sequences: SequenceTracker,
    marks: AckBuffer,
    slot: SlotStatus,
    checked_at: Instant,
    /// The longest time that any event since `checked_at` took from its append until PostgreSQL
    /// sent it. `check_slot` reports this as a metric, and resets it.
    lag: Duration,
    stream_state: StreamState,
    /// How often the reconciler had verified the stream when we read `stream_state`. If the gate
    /// has another count by now, or if this is `None`, `may_publish` reads the state again.
    verification: Option<u64>,
    /// How many batches have failed because of the broker since the last ack. The follower's pause
    /// grows with this number.
    outages: u32,
    paused_until: Instant,
}

impl<'a> WalFollower<'a> {
    /// Creates the replication slot and starts to read. The error names what is missing.
    pub async fn open(relay: &'a Relay, wal: &'a WalConfig) -> Result<Self, WalError> {
        let options = wal.replication.borrow().clone();
        let reader = WalReader::open(&relay.outbox.db, &options, relay.config.batch).await?;
        let slot = reader
            .slot()
            .status(&relay.outbox.db)
            .await?
            .ok_or(WalError::SlotGone)?;
        let now = Instant::now();
        Ok(Self {
            relay,
            wal,
            reader,
            sequences: SequenceTracker::default(),
            marks: AckBuffer::default(),
            slot,
            checked_at: now,
            lag: Duration::ZERO,
            stream_state: StreamState::default(),
            verification: None,
            outages: 0,
            paused_until: now,
        })
    }

    /// Reads one batch of committed events, publishes it, and writes the marks that are due.
    /// Returns the number of published events. That is 0 if the follower left all events to
    /// polling, or woke up only to write marks or to check its slot.
    ///
    /// # Errors
    /// After a [`WalError`], open a new follower. No event is lost, because polling publishes
    /// whatever this follower has read and not marked.
    pub async fn run_once(&mut self) -> Result<usize, WalError> {
        let events = self.read().await?;
        self.publish(events).await
    }

    pub(crate) async fn run(&mut self, shutdown: &CancellationToken) -> Result<(), WalError> {
        while let Some(events) = shutdown.run_until_cancelled(self.read()).await {
            self.publish(events?).await?;
        }
        Ok(())
    }

    /// Stops reading, and writes the remaining marks so that polling does not publish their events
    /// again.
    pub async fn finish(mut self) {
        // Close the reader first. If PostgreSQL is shutting down, it waits for the reader, while a
        // pooler may hold our marks back until PostgreSQL has restarted.
        drop(self.reader);
        self.marks.write(&self.relay.outbox.db).await;
    }

    /// Waits for events. Returns none if the marks or the check of the slot become due first.
    async fn read(&mut self) -> Result<Vec<WalEvent>, WalError> {
        let check = self.checked_at + CHECK_INTERVAL;
        let until = self.marks.due().map_or(check, |due| due.min(check));
        let next = self.reader.read(self.relay.config.batch);
        timeout_at(until.into(), next)
            .await
            .unwrap_or_else(|_elapsed| Ok(Vec::new()))
    }

    async fn publish(&mut self, events: Vec<WalEvent>) -> Result<usize, WalError> {
        self.check_slot().await?;
        let read = events.len();
        self.lag = events
            .iter()
            .filter_map(|logged| logged.age)
            .fold(self.lag, Duration::max);
        if read >= self.relay.config.batch {
            self.paused_until = self.paused_until.max(Instant::now() + BURST_PAUSE);
        }
        let young = self.skip_old_events(events);
        let runs = if young.is_empty() || !self.may_publish().await? {
            Vec::new()
        } else {
            crash_point!("wal.after_read");
            self.sequences
                .publishable(&self.relay.outbox.db, young, self.slot.is_synchronous)
                .await?
        };
        let relay = self.relay;
        let high_watermark = self.stream_state.high_watermark;
        let started_at = Instant::now();
        // The follower reads nothing while it publishes, so a slow broker makes PostgreSQL keep
        // WAL. To bound that, no further publish starts once `publish_timeout` has passed.
        let may_begin = &|| started_at.elapsed() <= relay.config.publish_timeout;
        let publish = async {
            relay
                .publisher
                .publish_all(
                    runs.iter().map(Vec::as_slice).collect::<Vec<_>>(),
                    high_watermark,
                    may_begin,
                )
                .await
                .collect::<Vec<_>>()
                .await
        };
        let (results, earlier_acks) = join(publish, self.marks.write_due(&relay.outbox.db)).await;
        let published = self.record_acks(&results);
        if earlier_acks == Acks::Outdated {
            self.verification = None;
        }
        if published < read {
            // Some events are left to polling, and the claim below takes unmarked events of any
            // age. So write our marks first, or it would also take what we have just published.
            if self.marks.write(&relay.outbox.db).await == Acks::Outdated {
                self.verification = None;
            }
            // Do not wait for the fallback delay. While event 2 of order 42 is unpublished, we must
            // leave events 3 and 4 to polling too, so a busy aggregate would never catch up.
            relay.schedule.force_claim();
        }
        Ok(published)
    }

    /// Queues a mark for each acknowledged event, and returns their number. If the broker has
    /// failed and acknowledged nothing, the follower pauses for a backoff.
    fn record_acks(&mut self, results: &[AggregateAcks<'_>]) -> usize {
        let mut published = 0;
        for result in results {
            for (claimed, ack) in std::iter::zip(result.events, &result.acks) {
                published += 1;
                self.sequences.record(&claimed.event);
                self.marks.add(
                    &claimed.event,
                    ack.stream_sequence,
                    self.stream_state.stream_epoch,
                );
            }
        }
        let acks = results
            .iter()
            .flat_map(|result| &result.acks)
            .map(|ack| ack.stream_sequence);
        self.stream_state.high_watermark = acks.fold(self.stream_state.high_watermark, i64::max);
        if published > 0 {
            self.outages = 0;
            self.relay.outbox.health.recover(PUBLISHING);
        } else if results
            .iter()
            .filter_map(|result| result.failure.as_ref())
            .any(|failure| failure.kind.is_transient())
        {
            self.outages = self.outages.saturating_add(1);
            self.paused_until = Instant::now() + self.relay.config.backoff.pause(self.outages);
        }
        published
    }

    async fn check_slot(&mut self) -> Result<(), WalError> {
        if self.checked_at.elapsed() < CHECK_INTERVAL {
            return Ok(());
        }
        self.slot = self
            .reader
            .slot()
            .status(&self.relay.outbox.db)
            .await?
            .ok_or(WalError::SlotGone)?;
        self.checked_at = Instant::now();
        let retained = self.slot.retained;
        let limit = self.wal.max_retained_bytes;
        metrics::gauge!(metric::WAL_RETAINED_BYTES).set(retained as f64);
        metrics::gauge!(metric::WAL_LAG_BYTES).set(self.slot.lag_bytes as f64);
        metrics::gauge!(metric::WAL_LAG_SECONDS).set(std::mem::take(&mut self.lag));
        if retained > limit {
            return Err(WalError::RetentionLimit { retained, limit });
        }
        if with_follower_timeout(is_standby(&self.relay.outbox.db)).await? {
            Err(WalError::Standby)
        } else {
            Ok(())
        }
    }

    /// Leaves out the events that are older than the fallback delay. Polling may have taken them
    /// already, so a follower that has fallen behind would spend its time on duplicates.
    fn skip_old_events(&self, events: Vec<WalEvent>) -> Vec<OutboxRow> {
        let is_young =
            |logged: &WalEvent| logged.age.is_some_and(|age| age < self.wal.fallback_delay);
        events
            .into_iter()
            .filter(is_young)
            .map(|logged| logged.event)
            .collect()
    }

    /// Returns false in a burst, while the broker fails, or while the stream is not verified. The
    /// follower then leaves all events to polling and reads on, so that PostgreSQL retains no WAL
    /// for it.
    async fn may_publish(&mut self) -> Result<bool, WalError> {
        let gate = &self.relay.publisher.gate;
        if !gate.is_open() || self.paused_until > Instant::now() {
            return Ok(false);
        }
        let verification = Some(gate.state().verifications);
        if self.verification != verification {
            // The reconciler may have requeued events that the stream has lost, so our earlier acks
            // no longer prove that an event's predecessor is in the stream.
            self.sequences.clear();
            self.verification = verification;
            self.stream_state = read_stream_state(&self.relay.outbox.db).await?;
        }
        Ok(true)
    }
}

/// Follows the WAL beside [`Relay::run`] until `shutdown`. After a failure it logs the reason once,
/// and retries.
pub async fn follow(relay: &Relay, wal: &WalConfig, shutdown: &CancellationToken) {
    register_metrics();
    let mut failures = Failures::default();
    while let Err(error) = follow_once(relay, wal, shutdown, &mut failures).await {
        register_metrics();
        failures.report(&error);
        let wait = if let WalError::Taken = error {
            relay.schedule.leave_to_cdc(wal.fallback_delay);
            TAKEOVER_INTERVAL
        } else {
            relay.schedule.leave_to_cdc(Duration::ZERO);
            relay.config.backoff.pause(failures.consecutive)
        };
        shutdown.run_until_cancelled(sleep(wait)).await;
    }
}

/// Registers the metrics and sets the gauges to zero, so that a relay that does not read the WAL
/// reports neither missing nor stale values.
fn register_metrics() {
    metrics::counter!(metric::WAL_PUBLISHED).increment(0);
    for gauge in [
        metric::WAL_ACTIVE,
        metric::WAL_LAG_SECONDS,
        metric::WAL_LAG_BYTES,
        metric::WAL_RETAINED_BYTES,
    ] {
        metrics::gauge!(gauge).set(0);
    }
}

async fn follow_once(
    relay: &Relay,
    wal: &WalConfig,
    shutdown: &CancellationToken,
    failures: &mut Failures,
) -> Result<(), WalError> {
    let Some(follower) = shutdown
        .run_until_cancelled(WalFollower::open(relay, wal))
        .await
    else {
        return Ok(());
    };
    let mut follower = follower?;
    *failures = Failures::default();
    relay.schedule.leave_to_cdc(wal.fallback_delay);
    metrics::gauge!(metric::WAL_ACTIVE).set(1);
    tracing::info!("the relay reads the write-ahead log");
    let followed = follower.run(shutdown).await;
    follower.finish().await;
    followed
}

/// The failures since this relay last read the WAL.
#[derive(Debug, Default)]
struct Failures {
    consecutive: u32,
    last_reason: String,
}

impl Failures {
    fn report(&mut self, error: &WalError) {
        let reason = error_chain(error);
        let changed = reason != self.last_reason;
        if let WalError::Taken = error {
            self.consecutive = 0;
            if changed {
                tracing::info!(
                    "another relay reads the write-ahead log; this relay takes over when that one stops"
                );
            }
        } else {
            self.consecutive += 1;
            metrics::counter!(metric::WAL_FAILURES, "reason" => error.reason()).increment(1);
            if changed {
                tracing::warn!(
                    reason,
                    "the relay polls, because it cannot read the write-ahead log"
                );
            }
        }
        self.last_reason = reason;
    }
}
