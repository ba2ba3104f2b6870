//! The limits of calls to one external system: timeout, concurrency, rate, retry budget and pause.

use std::num::NonZeroU32;
use std::sync::{Arc, Mutex};
use std::time::{Duration, Instant};

use governor::{DefaultDirectRateLimiter, Quota, RateLimiter};
use tower::retry::budget::{Budget, TpsBudget};

use crate::util::bulkhead::Bulkhead;
use crate::util::sync::lock;

/// Four retries a second are allowed without any success. They notice the end of an outage.
const MIN_RETRY_RATE: Quota = Quota::per_second(NonZeroU32::MIN.saturating_add(3));

/// Above 1, so that the rate of retries doubles with each round of successes, as in the slow start
/// of TCP. A backlog then drains at full speed within seconds, and the first calls to a system that
/// has just recovered are few.
const RETRIES_PER_SUCCESS: f32 = 2.0;

/// How long a success counts at most. The successes of a busy day must not pay for retries in the
/// outage that follows.
const BUDGET_TTL: Duration = Duration::from_secs(2);

/// The limits of calls to one external system. Handlers that are registered with one value or its
/// clones share them. They hold for one process, so divide the other system's limits by the number
/// of your instances.
///
/// An event's first attempt waits only for these limits. A retry also needs a token of the retry
/// budget, which gains four each second and two for each success. In an outage, the other system
/// therefore gets one call for each new event and four retries a second, however many events wait.
/// Retries use at most 75 % of the concurrency.
///
/// ```
/// # use std::{num::NonZeroU32, time::Duration};
/// # use outbox_core::CallLimits;
/// const CALLS_PER_SECOND: NonZeroU32 = NonZeroU32::new(25).unwrap();
/// let limits = CallLimits::new(Duration::from_secs(5), 16).with_rate(CALLS_PER_SECOND);
/// ```
#[derive(Debug, Clone)]
pub struct CallLimits {
    pub(super) timeout: Duration,
    pub(super) concurrency: usize,
    permits: Bulkhead,
    /// The mutex makes callers wait in order of arrival, which the rate limiter alone does not.
    rate: Option<Arc<tokio::sync::Mutex<DefaultDirectRateLimiter>>>,
    retry_budget: Arc<TpsBudget>,
    /// The budget has a minimum rate of its own, but exceeds it by half if it is asked often.
    min_retries: Arc<DefaultDirectRateLimiter>,
    paused_until: Arc<Mutex<Instant>>,
}

impl CallLimits {
    /// Up to `concurrency` calls (at least 1) run at once. A call is cancelled after `timeout`, and
    /// is then [in doubt](crate::HandlerError::InDoubt).
    pub fn new(timeout: Duration, concurrency: usize) -> Self {
        let concurrency = concurrency.max(1);
        Self {
            timeout,
            concurrency,
            permits: Bulkhead::new(concurrency, concurrency - concurrency.div_ceil(4)),
            rate: None,
            retry_budget: Arc::new(TpsBudget::new(BUDGET_TTL, 0, RETRIES_PER_SUCCESS)),
            min_retries: Arc::new(RateLimiter::direct(MIN_RETRY_RATE)),
            paused_until: Arc::new(Mutex::new(Instant::now())),
        }
    }

    /// Starts at most this many calls a second, evenly spaced. Set it before you clone the limits.
    #[must_use]
    pub fn with_rate(self, calls_per_second: NonZeroU32) -> Self {
        // A burst of 10 ms makes up for timers that fire late.
        let burst = NonZeroU32::MIN.saturating_add(calls_per_second.get() / 100);
        let limiter = RateLimiter::direct(Quota::per_second(calls_per_second).allow_burst(burst));
        Self {
            rate: Some(Arc::new(limiter.into())),
            ..self
        }
    }

    /// Waits until a call may start. The call counts until the permit is dropped.
    ///
    /// Fails with the rest of the pause if the handler is paused. The event is then parked, because
    /// in memory it would fill the prefetch window and delay the other handlers.
    pub(super) async fn acquire(&self, is_retry: bool) -> Result<impl Send, Duration> {
        let permit = self.permits.acquire(is_retry).await;
        if let Some(rate) = &self.rate
            && self.remaining_pause().is_none()
        {
            rate.lock().await.until_ready().await;
        }
        match self.remaining_pause() {
            Some(pause) => Err(pause),
            None => Ok(permit),
        }
    }

    /// Starts no call for `duration`. Returns false if this only extends a pause.
    pub(super) fn pause(&self, duration: Duration) -> bool {
        let now = Instant::now();
        let mut paused_until = lock(&self.paused_until);
        let is_new = *paused_until <= now;
        *paused_until = (now + duration).max(*paused_until);
        is_new
    }

    pub(super) fn remaining_pause(&self) -> Option<Duration> {
        lock(&self.paused_until).checked_duration_since(Instant::now())
    }

    pub(super) fn record_success(&self) {
        self.retry_budget.deposit();
    }

    /// Takes up to `wanted` tokens from the retry budget, and returns their number.
    pub(super) fn withdraw_retries(&self, wanted: usize) -> usize {
        (0..wanted)
            .take_while(|_| self.retry_budget.withdraw() || self.min_retries.check().is_ok())
            .count()
    }
}
