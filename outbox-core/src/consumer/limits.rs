//! The limits of calls to one external system: timeout, concurrency, rate, retry budget and pause.
//!
//! An event waits for these limits after its lookup and before its external call. The *retry
//! budget* is a store of tokens, of which each retry needs one. Without the budget, 100,000 events
//! that were parked during an outage would keep calling a system that is trying to recover.

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tokio::time::{sleep, timeout};
use tower::retry::budget::{Budget, TpsBudget};

use crate::util::bulkhead::Bulkhead;
use crate::util::sync::lock;

/// The rate of retries that is allowed even if no call succeeds. These retries are how the consumer
/// notices that an outage has ended.
const MIN_RETRY_RATE: Quota =
    Quota::per_second(NonZeroU32::new(4).unwrap()).allow_burst(INITIAL_RETRIES);

/// The tokens with which retries begin after a quiet time. With only one, the time between a token's
/// arrival and the next poll would be lost, and retries would stay below their minimum rate.
const INITIAL_RETRIES: NonZeroU32 = NonZeroU32::new(2).unwrap();

/// The tokens that one deposit adds to the retry budget. A successful first attempt makes one
/// deposit, so five of them pay for one retry, as in Finagle's retry budget. The share is small
/// because the success of a new event says little about the events that keep failing.
const TOKENS_PER_DEPOSIT: f32 = 0.2;

/// The deposits that a successful retry makes, which add up to two tokens. The rate of retries thus
/// doubles with each round of successes, as in the slow start of TCP: 4 retries pay for 8, and
/// those pay for 16. So a system that has just recovered gets few calls at first, and yet the
/// backlog drains at full speed within seconds.
const DEPOSITS_PER_RETRY: usize = 10;

/// How long the tokens of a success stay in the retry budget at most. If tokens never expired, the
/// successes of a busy day would pay for a flood of retries in the outage that follows.
const BUDGET_TTL: Duration = Duration::from_secs(2);

/// How long a retry or a background call lets first attempts go first. Without this limit, steady
/// traffic at the full rate would stop both for good.
const MAX_WAIT_BEHIND_OTHERS: Duration = Duration::from_secs(2);

const DEFAULT_CONCURRENCY: usize = 16;

/// The limits of calls to one external system. If two handlers call the same system, register both
/// with the same value or with clones of it, and the handlers share the limits.
///
/// The limits hold for one process, so divide the other system's limits by the number of your
/// instances. For example, if a provider allows 100 calls a second and you run four instances, give
/// each instance a rate of 25.
///
/// An event's first attempt waits only for these limits. A retry also needs a token of the retry
/// budget. The budget starts with two tokens, and while retries are due, it gains four tokens each
/// second, two for each successful retry, and one for every five successful first attempts. In an
/// outage, the other system therefore gets one call for each new event and four retries a second,
/// however many events wait. Retries use at most 75 % of the concurrency, so that new events still
/// find room.
///
/// ```
/// # use std::{num::NonZeroU32, time::Duration};
/// # use outbox_core::CallLimits;
/// const CALLS_PER_SECOND: NonZeroU32 = NonZeroU32::new(25).unwrap();
/// let limits = CallLimits::from_timeout(Duration::from_secs(5))
///     .with_concurrency(32)
///     .with_rate(CALLS_PER_SECOND);
/// ```
#[derive(Debug, Clone)]
pub struct CallLimits {
    pub(super) timeout: Duration,
    pub(super) concurrency: usize,
    permits: Bulkhead,
    rate: Option<Arc<Rate>>,
    is_background: bool,
    retry_budget: Arc<TpsBudget>,
    /// Provides the minimum rate of retries. `TpsBudget` has a minimum rate of its own, but exceeds
    /// that rate by 50 % if it is asked for tokens often.
    min_retries: Arc<DefaultDirectRateLimiter>,
    /// When the parked loop last found a due retry.
    retry_seen_at: Arc<Mutex<Option<Instant>>>,
    paused_until: Arc<Mutex<Instant>>,
}

impl CallLimits {
    /// Creates limits under which up to 16 calls run at once, at any rate.
    ///
    /// A call is cancelled after `timeout`, and is then retried as if it had returned
    /// [`Unavailable`](crate::HandlerError::Unavailable).
    pub fn from_timeout(timeout: Duration) -> Self {
        Self {
            timeout,
            concurrency: DEFAULT_CONCURRENCY,
            permits: permits(DEFAULT_CONCURRENCY),
            rate: None,
            is_background: false,
            retry_budget: Arc::new(TpsBudget::new(BUDGET_TTL, 0, TOKENS_PER_DEPOSIT)),
            min_retries: Arc::new(RateLimiter::direct(MIN_RETRY_RATE)),
            retry_seen_at: Arc::default(),
            paused_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Lets up to `concurrency` calls run at once, where 0 counts as 1. Set the concurrency before
    /// you clone the limits, because an earlier clone keeps a limit of its own.
    #[must_use]
    pub fn with_concurrency(self, concurrency: usize) -> Self {
        let concurrency = concurrency.max(1);
        Self {
            concurrency,
            permits: permits(concurrency),
            ..self
        }
    }

    /// Starts at most `calls_per_second` calls a second, evenly spaced. Set the rate before you
    /// clone the limits, because an earlier clone does not get the rate.
    ///
    /// First attempts go first, and retries use the part of the rate that is left. If nothing is
    /// left, one retry at a time joins the queue of the first attempts, after waiting two seconds.
    #[must_use]
    pub fn with_rate(self, calls_per_second: NonZeroU32) -> Self {
        Self {
            rate: Some(Arc::new(Rate::new(calls_per_second))),
            ..self
        }
    }

    /// The same limits, shared with `self`, for calls that can wait, such as polling for a result.
    ///
    /// Background calls share with the retries the part of the rate that first attempts leave, and
    /// 75 % of the concurrency. For example, if 100 polls are due at a rate of 8 calls a second, a
    /// new event does not wait 12 seconds behind the polls, but goes next.
    #[must_use]
    pub fn in_background(&self) -> Self {
        Self {
            is_background: true,
            ..self.clone()
        }
    }

    /// Waits until a call may start, and returns a permit. The call counts towards the concurrency
    /// until the permit is dropped.
    ///
    /// If the handler is paused, the error is the remaining time of the pause. The caller then
    /// parks the event, because events that waited in memory would fill the prefetch window and
    /// delay the other handlers.
    pub(super) async fn acquire(&self, is_retry: bool) -> Result<impl Send, Duration> {
        // Only one retry and one background call wait for the rate at a time. Otherwise many of them
        // would hold permits while they only wait, and would leave fewer permits to first attempts.
        // Each kind has a line of its own, so that a poll does not wait behind dozens of retries.
        let _turn = match &self.rate {
            Some(rate) if self.is_background => Some(rate.background_turn.lock().await),
            Some(rate) if is_retry => Some(rate.retry_turn.lock().await),
            _ => None,
        };
        let can_wait = is_retry || self.is_background;
        let permit = self.permits.acquire(can_wait).await;
        if let Some(rate) = &self.rate
            && self.remaining_pause().is_none()
        {
            if can_wait {
                rate.wait_behind_others().await;
            } else {
                rate.wait().await;
            }
        }
        match self.remaining_pause() {
            Some(pause) => Err(pause),
            None => Ok(permit),
        }
    }

    /// Lets no call start for `duration`. A pause that already lasts longer is not shortened.
    pub(super) fn pause(&self, duration: Duration) -> Pause {
        let now = Instant::now();
        let mut paused_until = lock(&self.paused_until);
        let pause = if *paused_until <= now {
            Pause::Started
        } else {
            Pause::Extended
        };
        *paused_until = (now + duration).max(*paused_until);
        pause
    }

    pub(super) fn remaining_pause(&self) -> Option<Duration> {
        lock(&self.paused_until).checked_duration_since(Instant::now())
    }

    /// Adds tokens to the retry budget, but only if a retry has been due recently. Otherwise:
    ///
    /// 1. 100 calls succeed each second, and nothing uses their tokens, so the budget holds 40.
    /// 2. Thousands of parked events become due, and dozens of retries start at the same moment.
    /// 3. The pool opens new connections for them, and new events wait for the busy database.
    pub(super) fn record_success(&self, is_retry: bool) {
        let retry_seen_at = *lock(&self.retry_seen_at);
        if retry_seen_at.is_some_and(|seen_at| seen_at.elapsed() < BUDGET_TTL) {
            let deposits = if is_retry { DEPOSITS_PER_RETRY } else { 1 };
            for _ in 0..deposits {
                self.retry_budget.deposit();
            }
        }
    }

    /// Takes up to `wanted` tokens from the retry budget, and returns the number of tokens taken.
    ///
    /// Call this whenever retries are due, even if there is no room to start one, so that the calls
    /// in flight earn tokens for them.
    pub(super) fn withdraw_retries(&self, wanted: usize) -> usize {
        *lock(&self.retry_seen_at) = Some(Instant::now());
        (0..wanted)
            .take_while(|_| self.retry_budget.withdraw() || self.min_retries.check().is_ok())
            .count()
    }
}

/// Returns `concurrency` permits, of which retries may hold 75 %.
fn permits(concurrency: usize) -> Bulkhead {
    Bulkhead::new(concurrency, concurrency - concurrency.div_ceil(4))
}

/// What [`CallLimits::pause`] has done.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub(super) enum Pause {
    Started,
    /// The calls were paused already.
    Extended,
}

/// A limit on the calls that start in a second.
#[derive(Debug)]
struct Rate {
    /// The mutex makes callers wait in order of arrival, which the rate limiter alone does not.
    limiter: tokio::sync::Mutex<DefaultDirectRateLimiter>,
    /// The time between two calls.
    interval: Duration,
    background_turn: tokio::sync::Mutex<()>,
    retry_turn: tokio::sync::Mutex<()>,
    /// Makes the next retry and the next background call take turns at the spare rate. If both
    /// asked the limiter at each interval, the same one would come first every time.
    spare_turn: tokio::sync::Mutex<()>,
}

impl Rate {
    fn new(calls_per_second: NonZeroU32) -> Self {
        // Allow a burst of 10 ms worth of calls. Timers fire a little late, so without a burst the
        // calls would never reach a high rate.
        let burst = NonZeroU32::MIN.saturating_add(calls_per_second.get() / 100);
        let quota = Quota::per_second(calls_per_second).allow_burst(burst);
        Self {
            limiter: RateLimiter::direct(quota).into(),
            interval: quota.replenish_interval(),
            background_turn: Default::default(),
            retry_turn: Default::default(),
            spare_turn: Default::default(),
        }
    }

    async fn wait(&self) {
        self.limiter.lock().await.until_ready().await;
    }

    /// Waits until the rate allows a call and no first attempt is waiting for the rate. After
    /// [`MAX_WAIT_BEHIND_OTHERS`], the call queues like a first attempt.
    async fn wait_behind_others(&self) {
        let spare_call = async {
            let _turn = self.spare_turn.lock().await;
            while !self.try_start() {
                sleep(self.interval).await;
            }
        };
        if timeout(MAX_WAIT_BEHIND_OTHERS, spare_call).await.is_err() {
            self.wait().await;
        }
    }

    /// Counts a call and returns true, if the rate allows one now and nobody queues for it.
    fn try_start(&self) -> bool {
        self.limiter
            .try_lock()
            .is_ok_and(|limiter| limiter.check().is_ok())
    }
}

#[cfg(test)]
mod tests {
    use futures::future::join_all;

    use super::*;

    use Call::{First, Poll, Retry};

    #[derive(Debug, Clone, Copy, PartialEq)]
    enum Call {
        First,
        Retry,
        Poll,
    }

    fn limits_with_rate(calls_per_second: u32) -> CallLimits {
        CallLimits::from_timeout(Duration::MAX).with_rate(calls_per_second.try_into().unwrap())
    }

    /// Starts these calls at once, in this order, and returns the order in which they were admitted.
    async fn admission_order(limits: &CallLimits, calls: &[Call]) -> Vec<Call> {
        let background = limits.in_background();
        let order = Mutex::new(Vec::new());
        join_all(calls.iter().map(async |&call| {
            let limits = if call == Poll { &background } else { limits };
            let _permit = limits.acquire(call == Retry).await.unwrap();
            lock(&order).push(call);
        }))
        .await;
        order.into_inner().unwrap()
    }

    /// Records ten successes, and counts the tokens that they have earned. The count leaves out the
    /// minimum rate, which depends on the clock.
    fn tokens_of_ten_successes(limits: &CallLimits, call: Call) -> usize {
        for _ in 0..10 {
            limits.record_success(call == Retry);
        }
        (0..100)
            .take_while(|_| limits.retry_budget.withdraw())
            .count()
    }

    #[test]
    fn successes_save_no_tokens_while_no_retry_is_due() {
        let limits = CallLimits::from_timeout(Duration::MAX);
        assert_eq!(tokens_of_ten_successes(&limits, Retry), 0);

        *lock(&limits.retry_seen_at) = Some(Instant::now() - BUDGET_TTL);
        assert_eq!(tokens_of_ten_successes(&limits, Retry), 0);
    }

    #[test]
    fn five_successful_first_attempts_pay_for_one_retry() {
        let limits = CallLimits::from_timeout(Duration::MAX);
        limits.withdraw_retries(0);
        assert_eq!(tokens_of_ten_successes(&limits, First), 2);
    }

    #[test]
    fn each_successful_retry_pays_for_two_retries_that_wait_for_room() {
        let limits = CallLimits::from_timeout(Duration::MAX);
        limits.withdraw_retries(0);
        assert_eq!(tokens_of_ten_successes(&limits, Retry), 20);
    }

    #[tokio::test]
    async fn a_first_attempt_overtakes_the_retries_and_background_calls_that_wait_for_the_rate() {
        for other in [Poll, Retry] {
            let calls = [[other; 3], [First; 3]].concat();
            assert_eq!(
                admission_order(&limits_with_rate(10), &calls).await,
                [other, First, First, First, other, other]
            );
        }
    }

    #[tokio::test(start_paused = true)]
    async fn retries_and_background_calls_take_turns_at_the_spare_rate() {
        // A call leaves the line after `MAX_WAIT_BEHIND_OTHERS` on Tokio's clock, while the rate
        // follows real time. So move that clock in steps, which leave out any pause of the machine.
        tokio::spawn(async {
            let step = Duration::from_millis(10);
            loop {
                std::thread::sleep(step);
                tokio::time::advance(step).await;
            }
        });
        let calls = [[Retry; 4], [Poll; 4]].concat();
        assert_eq!(
            admission_order(&limits_with_rate(10), &calls).await,
            [Retry, Retry, Poll, Retry, Poll, Retry, Poll, Poll]
        );
    }

    #[tokio::test]
    async fn retries_and_background_calls_start_although_first_attempts_use_the_whole_rate() {
        let limits = limits_with_rate(50).with_concurrency(4);
        let steady = || async {
            loop {
                drop(limits.acquire(false).await);
            }
        };
        let others = admission_order(&limits, &[Retry, Retry, Poll]);
        tokio::select! {
            biased;
            _ = async { tokio::join!(steady(), steady()) } => {}
            order = timeout(15 * MAX_WAIT_BEHIND_OTHERS, others) => {
                assert_eq!(order.unwrap().last(), Some(&Retry), "the poll waits for no line of retries");
            }
        }
    }
}
