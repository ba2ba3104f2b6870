//! Decides when the relay claims next, and where in the outbox that claim starts to read. This
//! module affects only when an event is published, and never its order.
//!
//! **When.** After a full claim the relay claims again at once, because more events are probably
//! waiting. Under load the relay *lingers*: it waits a moment, so that more events gather.
//! Otherwise the relay waits until a commit wakes it or the poll interval ends. That interval
//! doubles after each claim that leases nothing, and is reset only by an event that no wake-up has
//! announced, or will announce. So a relay that hears of every commit makes one claim for each.
//!
//! **Where.** A claim reads the oldest unpublished events, from a `created_at` that we call the
//! *scan cursor*. Without the cursor:
//!
//! 1. One aggregate has 10,000 events, and its first 500 are in flight.
//! 2. Each further claim reads the next 500 events of that aggregate, and may take none of them,
//!    because they are *blocked*: they must wait for the first 500.
//! 3. The events of all other aggregates are younger, so no claim reaches them.
//!
//! So when nearly all candidates of a full claim are blocked, the cursor steps past them. When a
//! batch finishes, one claim *rescans* from the start, so that the long aggregate makes progress
//! too. The cursor is also reset every second, so the relay finds any event that the cursor has
//! passed by mistake.

use std::sync::Mutex;
use std::time::{Duration, Instant};

use tokio::time::{sleep, timeout};

use super::store::{Claim, ClaimFilter};
use crate::config::RelayConfig;
use crate::util::sync::lock;
use crate::util::wakeup::Wakeup;

/// After a claim of at least `LINGER_THRESHOLD` events, the relay ignores wake-ups for a moment, so
/// that the next batch is fuller. A fuller batch costs less for each event, and its events share one
/// disk sync of the broker. The time grows with the claim, so that only a heavy load waits longest.
const LINGER_THRESHOLD: usize = 8;
const LINGER_PER_EVENT: Duration = Duration::from_millis(2);
const MIN_LINGER: Duration = Duration::from_millis(25);
const MAX_LINGER: Duration = Duration::from_millis(50);

/// The scan cursor is reset at this interval, because events can become due behind the cursor: a
/// retry whose backoff has ended, or an event whose transaction committed late.
const CURSOR_RESET_INTERVAL: Duration = Duration::from_secs(1);

#[derive(Debug)]
pub(crate) struct PollSchedule {
    state: Mutex<State>,
    /// Signals that a transaction has committed an event.
    committed: Wakeup,
    /// Ends the wait in place of `committed` while change data capture (CDC) runs. CDC publishes
    /// new events from the WAL, and uses this wake-up when it needs the polling relay.
    forced: Wakeup,
    batch_finished: Wakeup,
}

#[derive(Debug)]
struct State {
    /// The `created_at` from which the next claim reads; `None` to read from the start.
    cursor: Option<String>,
    cursor_reset_at: Instant,
    /// The highest stream sequence of a published event, as the last claim saw it. If the next
    /// claim sees a higher sequence, some relay has published meanwhile.
    high_watermark: Option<i64>,
    /// Maximum number of candidates of the next claim. After a claim whose payloads did not fit
    /// into memory, the limit drops to the number that did fit, and then doubles back to the batch
    /// size.
    limit: usize,
    idle_interval: Duration,
    next: Wait,
    /// The last wait has lasted for the whole `idle_interval`.
    is_poll: bool,
    /// The last claim left blocked events behind. They may be waiting for a batch in flight, so the
    /// end of a batch is a reason to claim again.
    has_blocked: bool,
    /// The cursor has stepped past blocked events.
    has_skipped: bool,
    /// A batch has finished and may have unblocked the skipped events, so one claim must rescan
    /// from the start.
    must_rescan: bool,
    /// The current claim is a rescan, which ignores the cursor and does not move it.
    is_rescanning: bool,
    /// Events that are younger than this are left to CDC. While the age is not zero, a commit is no
    /// reason to poll, because CDC publishes the new event.
    min_age: Duration,
    /// The next claim ignores `min_age`, because CDC has left an event to polling, or because a
    /// backlog is being drained.
    is_forced: bool,
}

/// How the relay waits before its next claim.
#[derive(Debug, Clone, Copy)]
enum Wait {
    None,
    Linger(Duration),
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
            is_poll: false,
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

    /// Returns which events the next claim may take. Pass the result of that claim to `advance`.
    pub fn filter(&self, include_retries: bool) -> ClaimFilter {
        let mut state = lock(&self.state);
        if state.cursor_reset_at.elapsed() > CURSOR_RESET_INTERVAL {
            state.cursor = None;
            state.has_skipped = false;
            state.cursor_reset_at = Instant::now();
        }
        // Never rescan twice in a row, or the claims would stay with a long aggregate and never
        // reach the aggregates behind it.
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

    /// Sets the cursor, the limit and the wait for the next claim, from what `claim` has found.
    pub fn advance(&self, claim: &Claim, config: &RelayConfig) {
        let mut state = lock(&self.state);
        let claimed = claim.events.len();
        state.limit = if claim.overflow.is_empty() {
            config.batch.min(2 * state.limit)
        } else {
            claimed
        };
        // Drain a backlog to its end. Even its young events may have committed before CDC started,
        // and then CDC will never see them.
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
            // At least nine in ten of the oldest events are blocked, so step past them.
            state.cursor.clone_from(&claim.stats.after_newest);
            state.has_skipped = true;
            state.cursor_reset_at = Instant::now();
        } else if has_traffic && !state.has_skipped {
            // Move the cursor up to the oldest candidate, to skip dead index entries. The index
            // keeps the entries of published events until a vacuum removes them, and an open
            // snapshot prevents that. A scan from the start is then so slow that a relay with a
            // cursor claims each new event first. That is why the traffic of other relays counts
            // here too: a slow relay sees no candidate of its own, and would stay slow for ever.
            state.cursor.clone_from(&claim.stats.before_oldest);
        }
        state.has_blocked = state.has_skipped || claim.stats.candidates as usize > claimed;
        // An event that a poll finds may come from a producer in SQL, which wakes no relay. And a blocked
        // event may wait for the batch of another relay, whose end does not wake this one.
        let must_poll = if std::mem::take(&mut state.is_poll) {
            claimed > 0
        } else {
            state.has_blocked
        };
        if must_poll {
            state.idle_interval = config.poll_min;
        } else if claimed == 0 {
            state.idle_interval = config.poll_max.min(2 * state.idle_interval);
        }
        state.next = match claimed {
            _ if claim.is_full => Wait::None,
            LINGER_THRESHOLD.. => {
                Wait::Linger((LINGER_PER_EVENT * claimed as u32).clamp(MIN_LINGER, MAX_LINGER))
            }
            _ => Wait::Idle(state.idle_interval),
        };
    }

    /// Lets the next claim take a single event, because the last one has failed. A claim of 500 events
    /// of 8 MiB times out, and the same claim would time out again for ever.
    pub fn shrink(&self) {
        lock(&self.state).limit = 1;
    }

    /// Notes that a batch has finished, which may have unblocked later events of the batch's
    /// aggregates.
    pub fn finish_batch(&self) {
        lock(&self.state).must_rescan = true;
        self.batch_finished.notify();
    }

    /// Leaves each event to CDC until the event is `min_age` old. With zero, polling takes all
    /// events again.
    #[cfg(feature = "cdc")]
    pub fn leave_to_cdc(&self, min_age: Duration) {
        lock(&self.state).min_age = min_age;
        if min_age.is_zero() {
            self.forced.notify();
        }
    }

    /// Makes the relay claim at once. That claim also takes the young events that are otherwise
    /// left to CDC.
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
            Wait::Linger(time) => sleep(time).await,
            Wait::Idle(interval) => tokio::select! {
                woken = timeout(interval, wakeup.notified()) => lock(&self.state).is_poll = woken.is_err(),
                () = self.batch_finished.notified(), if has_blocked => {}
            },
        }
    }
}

#[cfg(test)]
mod tests {
    use uuid::Uuid;

    use super::*;
    use crate::event::AggregateId;
    use crate::relay::outbox_row::OutboxRow;
    use crate::relay::store::{ClaimStats, ClaimedEvent};

    fn claim(candidates: i64, claimed: usize) -> Claim {
        let event = |_| ClaimedEvent {
            event: OutboxRow {
                id: Uuid::nil(),
                aggregate: AggregateId::new("order", 42),
                sequence: 1,
                event_type: String::new(),
                version: 1,
                payload: String::new(),
                context: None,
                time: None,
            },
            attempts: 0,
            retries: 0,
            republished: 0,
        };
        Claim {
            lease_id: Uuid::nil(),
            events: (0..claimed).map(event).collect(),
            overflow: Vec::new(),
            is_full: false,
            stats: ClaimStats {
                candidates,
                expired: 0,
                stream_epoch: 0,
                high_watermark: 0,
                before_oldest: None,
                after_newest: None,
            },
        }
    }

    #[tokio::test(start_paused = true)]
    async fn only_an_event_that_no_wakeup_announces_makes_the_relay_poll_fast() {
        let config = RelayConfig::default();
        for (is_woken, found, interval) in [
            (true, claim(1, 1), config.poll_max),
            (false, claim(1, 1), config.poll_min),
            // The event waits for the batch of another relay.
            (true, claim(1, 0), config.poll_min),
            // That batch is slow.
            (false, claim(1, 0), config.poll_max),
        ] {
            let wakeup = Wakeup::default();
            let schedule = PollSchedule::new(&config, wakeup.clone());
            (0..10).for_each(|_| schedule.advance(&claim(0, 0), &config));
            if is_woken {
                wakeup.notify();
            }
            schedule.wait().await;
            schedule.advance(&found, &config);

            let started_at = tokio::time::Instant::now();
            schedule.wait().await;

            assert_eq!(started_at.elapsed(), interval, "{is_woken} {found:?}");
        }
    }
}
