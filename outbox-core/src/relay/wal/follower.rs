//! Publishes events as the write-ahead log reports them.
//!
//! No event is claimed here, and no failure is recorded. The table stays the truth: if this relay does not publish
//! and mark an event, polling does.

use std::time::{Duration, Instant};

use futures::future::{join, join_all};
use sqlx::postgres::PgConnectOptions;
use tokio::time::timeout_at;
use tokio_util::sync::CancellationToken;

use super::error::WalError;
use super::logged::WalEvent;
use super::marks::{Known, Marks, read_known};
use super::order::Order;
use super::reader::WalReader;
use super::slot::{SlotStatus, is_standby};
use crate::crash_point;
use crate::database::with_db_timeout;
use crate::measure;
use crate::relay::Relay;
use crate::relay::publish::{Outcome, PUBLISHING};
use crate::relay::stored::StoredEvent;

/// How often the follower looks how much log PostgreSQL keeps for it.
const CHECK_PERIOD: Duration = Duration::from_secs(5);

/// How a relay reads the write-ahead log.
#[derive(Debug, Clone)]
#[non_exhaustive]
pub struct WalConfig {
    /// Leads to the outbox's database, as a role with the right to replicate.
    pub replication: PgConnectOptions,
    /// Polling leaves younger events to the log.
    pub grace: Duration,
    /// Stop reading the log if PostgreSQL keeps more bytes of it for this relay.
    pub max_kept: i64,
}

impl WalConfig {
    /// Reads the log through `replication`, with defaults for everything else.
    pub fn new(replication: PgConnectOptions) -> Self {
        Self { replication, grace: Duration::from_secs(2), max_kept: 1 << 30 }
    }
}

/// Follows the write-ahead log of one outbox.
#[derive(Debug)]
pub struct WalFollower<'a> {
    relay: &'a Relay,
    wal: &'a WalConfig,
    reader: WalReader,
    order: Order,
    marks: Marks,
    slot: SlotStatus,
    checked_at: Instant,
    /// The highest age of an event since then.
    lag: Duration,
    known: Known,
    /// The comparison of outbox and stream after which the follower read `known`; `None` if it must read it again.
    known_since: Option<Instant>,
    /// Batches in a row of which the broker took nothing.
    outages: u32,
    paused_until: Instant,
}

impl<'a> WalFollower<'a> {
    pub(crate) async fn open(relay: &'a Relay, wal: &'a WalConfig) -> Result<Self, WalError> {
        let reader = WalReader::open(&relay.db, &wal.replication, relay.config.batch).await?;
        let slot = reader.slot().status(&relay.db).await?.ok_or(WalError::SlotGone)?;
        let now = Instant::now();
        Ok(Self {
            relay,
            wal,
            reader,
            order: Order::default(),
            marks: Marks::default(),
            slot,
            checked_at: now,
            lag: Duration::ZERO,
            known: Known::default(),
            known_since: None,
            outages: 0,
            paused_until: now,
        })
    }

    /// Reads the events that have committed, publishes them and marks what is due. Returns the number of events that
    /// it published; 0 if it only had something to mark, or left all events to polling.
    ///
    /// # Errors
    /// [`WalError`]; follow the log again. Polling publishes what this follower has read and not marked.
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

    /// Marks what is published and not marked.
    pub async fn finish(mut self) {
        self.marks.write(&self.relay.db).await;
    }

    /// Waits for events, but not longer than until something else is due.
    async fn read(&mut self) -> Result<Vec<WalEvent>, WalError> {
        let check = self.checked_at + CHECK_PERIOD;
        let until = self.marks.due().map_or(check, |due| due.min(check));
        let reading = self.reader.read(self.relay.config.batch);
        timeout_at(until.into(), reading).await.unwrap_or_else(|_elapsed| Ok(Vec::new()))
    }

    async fn publish(&mut self, events: Vec<WalEvent>) -> Result<usize, WalError> {
        self.check_slot().await?;
        let read = events.len();
        self.lag = events.iter().filter_map(|logged| logged.age).fold(self.lag, Duration::max);
        let young = self.leave_out_old_ones(events);
        let runs = if young.is_empty() || !self.may_publish().await? {
            Vec::new()
        } else {
            crash_point!("wal.after_read");
            self.order.publishable(&self.relay.db, young, self.slot.is_synchronous).await?
        };
        let (relay, highest_sequence, begun) = (self.relay, self.known.highest_sequence, Instant::now());
        // The follower does not read meanwhile, so PostgreSQL keeps its log.
        let may_begin = &|| begun.elapsed() <= relay.config.publish_timeout;
        let publishing = join_all(runs.iter().map(|run| relay.publish_in_order(run, highest_sequence, may_begin)));
        let (outcomes, is_current) = join(publishing, self.marks.write_due(&relay.db)).await;
        let published = self.learn_from(&outcomes);
        if !is_current {
            self.known_since = None;
        }
        if published < read {
            relay.handover.leave_to_polling();
        }
        Ok(published)
    }

    /// Remembers what the stream has now. Returns how many events that is.
    fn learn_from(&mut self, outcomes: &[Outcome<'_>]) -> usize {
        let mut published = 0;
        for outcome in outcomes {
            for (claimed, ack) in std::iter::zip(outcome.events, &outcome.acks) {
                published += 1;
                self.order.learn(&claimed.event);
                self.marks.add(&claimed.event, ack.stream_sequence, self.known.comparison);
            }
        }
        let acks = outcomes.iter().flat_map(|outcome| &outcome.acks).map(|ack| ack.stream_sequence);
        self.known.highest_sequence = acks.fold(self.known.highest_sequence, i64::max);
        if published > 0 {
            self.outages = 0;
            self.relay.health.recover(PUBLISHING);
        } else if outcomes
            .iter()
            .filter_map(|outcome| outcome.failure.as_ref())
            .any(|failure| failure.kind.is_transient())
        {
            self.outages = self.outages.saturating_add(1);
            self.paused_until = Instant::now() + self.relay.config.backoff.pause(self.outages);
        }
        published
    }

    /// Finds out whether the slot still exists, and how much log it keeps.
    async fn check_slot(&mut self) -> Result<(), WalError> {
        if self.checked_at.elapsed() < CHECK_PERIOD {
            return Ok(());
        }
        self.slot = self.reader.slot().status(&self.relay.db).await?.ok_or(WalError::SlotGone)?;
        self.checked_at = Instant::now();
        let (kept, limit) = (self.slot.kept, self.wal.max_kept);
        metrics::gauge!(measure::WAL_KEPT_BYTES).set(kept as f64);
        metrics::gauge!(measure::WAL_UNREAD_BYTES).set(self.slot.unread as f64);
        metrics::gauge!(measure::WAL_LAG_SECONDS).set(std::mem::take(&mut self.lag));
        if kept > limit {
            return Err(WalError::KeepsTooMuch { kept, limit });
        }
        if with_db_timeout(is_standby(&self.relay.db)).await? { Err(WalError::Standby) } else { Ok(()) }
    }

    /// Leaves out the events that are as old as those that polling takes. So a follower that has fallen behind catches
    /// up, and does not publish a second time what polling has published.
    fn leave_out_old_ones(&self, events: Vec<WalEvent>) -> Vec<StoredEvent> {
        let is_young = |logged: &WalEvent| logged.age.is_some_and(|age| age < self.wal.grace);
        events.into_iter().filter(is_young).map(|logged| logged.event).collect()
    }

    /// The follower publishes only while the broker takes events, and while the last comparison of outbox and stream
    /// holds. Otherwise it leaves all events to polling and reads on, so that PostgreSQL keeps no log for it.
    async fn may_publish(&mut self) -> Result<bool, WalError> {
        let Relay { db, stream, comparison, .. } = self.relay;
        let is_compared = comparison.connection() == stream.broker().connections();
        if !is_compared || !stream.broker().is_connected() || self.paused_until > Instant::now() {
            return Ok(false);
        }
        if self.known_since.is_none() || self.known_since != comparison.at() {
            // The stream may have forgotten events. The database knows which the relay must publish again.
            self.order.forget();
            self.known_since = comparison.at();
            self.known = read_known(db).await?;
        }
        Ok(true)
    }
}
