//! The failure policy: what becomes of an event whose handler has failed.
//!
//! | Error | Counts as an attempt | The event |
//! |---|---|---|
//! | `Reject` | yes | is a dead letter |
//! | `Retry` | yes | backs off, and is a dead letter after the last attempt |
//! | `Unavailable`, `InDoubt` | no | backs off, without a limit |
//! | `RetryAfter` | no | waits for the delay, and its handler pauses |
//!
//! The policy decides only when a retry is due. The retry budget of
//! [`CallLimits`](crate::CallLimits) decides how many of the due ones start.

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::inbox::InFlight;
use super::parking::Disposition;
use super::registry::Route;
use crate::config::{Backoff, ConsumerConfig, MAX_PAUSE};
use crate::db::{DbErrorClass, is_stale_plan};
use crate::handler::{BoxError, HandlerError};
use crate::telemetry::health::{Health, error_chain};

/// However long an outage has lasted, every event is due this long after its end.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(30);

/// A wrong `Retry-After` header must not stop a handler for days.
const MAX_RETRY_AFTER: Duration = Duration::from_hours(1);

pub(super) struct FailurePolicy {
    max_attempts: u32,
    backoff: Backoff,
    health: Health,
    /// The subscription's name in health reports.
    subscription: String,
}

impl FailurePolicy {
    pub fn new(config: &ConsumerConfig, health: Health, subscription: String) -> Self {
        Self {
            max_attempts: config.max_attempts,
            backoff: config.backoff,
            health,
            subscription,
        }
    }

    /// The handler's name in health reports.
    pub fn component(&self, route: &Route) -> String {
        format!("{} handler of {}", route.event_type, self.subscription)
    }

    pub fn on_success(&self, route: &Route) {
        route.limits.record_success();
        if route.is_failing.swap(false, Ordering::Relaxed) {
            self.health.recover(&self.component(route));
        }
    }

    pub fn on_failure(
        &self,
        route: &Route,
        in_flight: &InFlight,
        error: HandlerError,
    ) -> Disposition {
        match error {
            HandlerError::Reject(reason) => Disposition::DeadLetter {
                attempts: in_flight.state().attempts + 1,
                reason,
            },
            HandlerError::Retry(cause) => self.count_attempt(in_flight, &cause),
            HandlerError::Unavailable(cause) | HandlerError::InDoubt(cause) => {
                self.back_off(route, in_flight, &cause)
            }
            HandlerError::RetryAfter(delay, cause) => {
                self.pause(route, in_flight, delay.min(MAX_RETRY_AFTER), &cause)
            }
        }
    }

    /// The event itself may be at fault, so it gets a limited number of attempts.
    fn count_attempt(&self, in_flight: &InFlight, cause: &BoxError) -> Disposition {
        let attempts = in_flight.state().attempts + 1;
        let error = error_chain(&**cause);
        if attempts as u32 >= self.max_attempts {
            return Disposition::DeadLetter {
                attempts,
                reason: format!("failed {attempts} times: {error}"),
            };
        }
        log_failure(in_flight, attempts, &error);
        Disposition::Retry {
            attempts,
            delay: self.backoff.delay(attempts as u32),
            error,
        }
    }

    /// A dependency is at fault. If this counted, a long outage would turn every event into a dead
    /// letter.
    fn back_off(&self, route: &Route, in_flight: &InFlight, cause: &BoxError) -> Disposition {
        let state = in_flight.state();
        let error = error_chain(&**cause);
        // An outage is logged once, and not for each of its events.
        if !route.is_failing.swap(true, Ordering::Relaxed) {
            log_failure(in_flight, state.attempts, &error);
        }
        // With this class, the runtime replaces all connections. Any other SQL error may be this
        // event's alone, and would then replace them on each retry.
        let class = is_stale_plan(&**cause).then_some(DbErrorClass::Session);
        self.health
            .report_failure(&self.component(route), &error, class);

        // The backoff adds at most 10 % to a long wait.
        let limit =
            Duration::from_secs_f64(state.age_seconds / 10.0).clamp(MAX_PAUSE, MAX_OUTAGE_BACKOFF);
        let delay = self.backoff.delay_up_to(limit, state.failures as u32 + 1);
        Disposition::Retry {
            attempts: state.attempts,
            delay,
            error,
        }
    }

    /// The other system has said when to come back.
    fn pause(
        &self,
        route: &Route,
        in_flight: &InFlight,
        delay: Duration,
        cause: &BoxError,
    ) -> Disposition {
        let error = error_chain(&**cause);
        let is_new_pause = route.limits.pause(delay);
        let was_failing = route.is_failing.swap(true, Ordering::Relaxed);
        // A rate limit is no fault while calls succeed between the pauses.
        if is_new_pause && was_failing {
            self.health
                .report_failure(&self.component(route), &error, None);
        }
        if is_new_pause {
            tracing::info!(
                event_id = %in_flight.event.id, aggregate_id = in_flight.event.aggregate.key,
                correlation_id = in_flight.event.context.correlation_id, delay_seconds = delay.as_secs_f64(), error,
                "{} pauses, as its dependency has asked", self.component(route)
            );
        }
        Disposition::Retry {
            attempts: in_flight.state().attempts,
            delay,
            error,
        }
    }
}

/// For an event that has no handler. Only the inbox can have failed, so the event does not count as
/// failed.
pub(super) fn on_inbox_failure(in_flight: &InFlight, error: &HandlerError) -> Disposition {
    log_failure(in_flight, 0, &format!("{error:?}"));
    Disposition::Postpone(MAX_PAUSE)
}

fn log_failure(InFlight { event, .. }: &InFlight, attempts: i32, error: &str) {
    tracing::warn!(
        event_id = %event.id, aggregate_id = event.aggregate.key,
        correlation_id = event.context.correlation_id, trace_id = event.context.trace_id(),
        attempts, error, "the handler failed; the event waits for its next attempt"
    );
}
