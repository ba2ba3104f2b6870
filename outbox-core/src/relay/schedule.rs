//! When the relay claims next, and where its scan starts. None of this affects the guarantees.
//!
//! **When.** At once after a full claim, after a short linger under load, and otherwise after a
//! wake-up or an interval that doubles while nothing comes.
//!
//! **Where.** A claim reads the oldest unpublished events. Without a scan cursor:
//!
//! 1. One aggregate has 10,000 events, and its first 500 are in flight.
//! 2. Each further claim reads the next 500 of them, and may take none.
//! 3. The events of all other aggregates are younger, and wait.
//!
//! So the cursor steps past a claim that is nearly all blocked. When a batch finishes, one claim
//! goes back to the start, so that the long aggregate goes on too. Every second the cursor is
//! reset, which finds whatever it has passed by mistake.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::store::{Claim, ClaimFilter};
use crate::config::RelayConfig;
use crate::relay::wakeup::Wakeup;
use crate::util::sync::lock;

/// After a claim of `LINGER_THRESHOLD` events the relay ignores wake-ups for this time. Fuller
/// batches cost less for each event, and share one sync of the broker.
const LINGER: Duration = Duration::from_millis(25);
const LINGER_THRESHOLD: usize = 8;

/// The scan cursor is reset at this interval, to pick up retries and late commits.
const CURSOR_RESET_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct PollSchedule {
    state: Mutex<State>,
    committed: Wakeup,
    /// Ends the wait in place of `committed` while CDC runs.
    forced: Wakeup,
    batch_finished: Wakeup,
}

#[derive(Debug)]
struct State {
    cursor: Option<String>,
    cursor_reset_at: Instant,
    /// The highest stream sequence of a published event, at the last claim.
    high_watermark: Option<i64>,
    /// Below the batch size after a claim of large events.
    limit: usize,
    idle_interval: Duration,
    next: Wait,
    /// The last claim left events that may wait for a batch in flight.
    has_blocked: bool,
    /// The cursor has stepped past blocked events.
    has_skipped: bool,
    /// A batch has finished since, so one claim rescans them.
    must_rescan: bool,
    /// The current claim is that rescan.
    is_rescanning: bool,
    /// While this is not zero, CDC takes younger events, and a commit is no reason to poll.
    min_age: Duration,
    /// CDC has left an event to polling, so the next claim ignores `min_age`.
    is_forced: bool,
}

#[derive(Debug, Clone, Copy)]
enum Wait {
    None,
    Linger,
    Idle(Duration),
}

impl PollSchedule {
    pub fn new(config: &RelayConfig, committed: Wakeup) -> Self {
        let state = State {
            cursor: None,
            cursor_reset_at: Instant::now(),
            high_watermark: None,
            limit: config.batch,
            idle_interval: config.poll_min,
            next: Wait::None,
            has_blocked: false,
            has_skipped: false,
            must_rescan: false,
            is_rescanning: false,
            min_age: Duration::ZERO,
            is_forced: false,
        };
        Self {
            state: Mutex::new(state),
            committed,
            forced: Wakeup::default(),
            batch_finished: Wakeup::default(),
        }
    }

    pub fn filter(&self, include_retries: bool) -> ClaimFilter {
        let mut state = lock(&self.state);
        if state.cursor_reset_at.elapsed() > CURSOR_RESET_INTERVAL {
            state.cursor = None;
            state.has_skipped = false;
            state.cursor_reset_at = Instant::now();
        }
        // Never twice in a row, so that the cursor still reaches the aggregates behind a long one.
        if state.is_rescanning {
            state.is_rescanning = false;
        } else {
            state.is_rescanning = state.must_rescan && state.has_skipped;
            state.must_rescan = false;
        }
        let from = state
            .cursor
            .as_deref()
            .filter(|_| !state.is_rescanning)
            .unwrap_or("-infinity")
            .to_owned();
        let min_age = if std::mem::take(&mut state.is_forced) {
            Duration::ZERO
        } else {
            state.min_age
        };
        ClaimFilter {
            limit: state.limit,
            from,
            min_age,
            include_retries,
        }
    }

    pub fn advance(&self, claim: &Claim, config: &RelayConfig) {
        let mut state = lock(&self.state);
        let claimed = claim.events.len();
        state.limit = if claim.overflow.is_empty() {
            config.batch.min(2 * state.limit)
        } else {
            claimed
        };
        // A backlog is drained to its end. Its young events may be from before CDC started.
        state.is_forced |= claim.is_full;
        if state.is_rescanning {
            state.next = Wait::None;
            return;
        }
        let previous_watermark = state.high_watermark.replace(claim.stats.high_watermark);
        let has_traffic = claim.stats.candidates > 0
            || previous_watermark.is_some_and(|seen| seen < claim.stats.high_watermark);
        if claim.is_full && (claimed + claim.overflow.len()) * 10 <= claim.stats.candidates as usize
        {
            // Nearly all of the oldest events are blocked: step past them.
            state.cursor.clone_from(&claim.stats.after_newest);
            state.has_skipped = true;
            state.cursor_reset_at = Instant::now();
        } else if has_traffic && !state.has_skipped {
            // The index keeps the entries of published events until a vacuum, which an open
            // snapshot prevents. A scan from the start is then slow, and loses each new event to a
            // relay that has a cursor. So the traffic of other relays moves the cursor too, or this
            // one would stay slow for ever.
            state.cursor.clone_from(&claim.stats.before_oldest);
        }
        state.idle_interval = if claimed > 0 {
            config.poll_min
        } else {
            config.poll_max.min(2 * state.idle_interval)
        };
        state.has_blocked = state.has_skipped || claim.stats.candidates as usize > claimed;
        state.next = match claimed {
            _ if claim.is_full => Wait::None,
            LINGER_THRESHOLD.. => Wait::Linger,
            _ => Wait::Idle(state.idle_interval),
        };
    }

    /// A finished batch may unblock later events of its aggregates.
    pub fn finish_batch(&self) {
        lock(&self.state).must_rescan = true;
        self.batch_finished.notify();
    }

    /// Leaves events to CDC until they are `min_age` old. Zero gives all of them back to polling.
    #[cfg(feature = "cdc")]
    pub fn leave_to_cdc(&self, min_age: Duration) {
        lock(&self.state).min_age = min_age;
        if min_age.is_zero() {
            self.forced.notify();
        }
    }

    /// Claims at once, and also the events that are left to CDC.
    #[cfg(feature = "cdc")]
    pub fn force_claim(&self) {
        lock(&self.state).is_forced = true;
        self.forced.notify();
    }

    /// Waits until the next claim is due.
    pub async fn wait(&self) {
        let State {
            next,
            has_blocked,
            min_age,
            ..
        } = *lock(&self.state);
        let wakeup = if min_age.is_zero() {
            &self.committed
        } else {
            &self.forced
        };
        match next {
            Wait::None => {}
            Wait::Linger => sleep(LINGER).await,
            Wait::Idle(interval) => tokio::select! {
                _ = timeout(interval, wakeup.notified()) => {}
                () = self.batch_finished.notified(), if has_blocked => {}
            },
        }
    }
}
