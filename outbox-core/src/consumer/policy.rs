//! The failure policy, which decides what becomes of an event whose handler has failed. `process`
//! asks the policy, and `parking` stores the decision.
//!
//! The policy does not guess the cause of a failure. The handler states the cause by the variant of
//! `HandlerError` that it returns:
//!
//! | Error | Counts as an attempt | The event |
//! |---|---|---|
//! | `Reject` | yes | is a dead letter |
//! | `Retry` | yes | backs off, and is a dead letter after the last attempt |
//! | `Unavailable` | no | backs off, without a limit |
//! | `RetryAfter` | no | waits for the delay, and its handler pauses |
//!
//! The policy decides only when a retry is due. How many of the due retries start is decided by the
//! retry budget of [`CallLimits`](crate::CallLimits).

use std::sync::atomic::Ordering;
use std::time::Duration;

use super::handlers::Route;
use super::inbox::InFlight;
use super::limits::Pause;
use super::step::Obstacle;
use crate::config::{Backoff, ConsumerConfig, MAX_PAUSE};
use crate::db::{DbErrorClass, is_stale_plan};
use crate::handler::{BoxError, HandlerError};
use crate::telemetry::{Health, error_chain};

/// The longest backoff during an outage. However long the outage has lasted, every event is due at
/// most this long after the outage ends.
const MAX_OUTAGE_BACKOFF: Duration = Duration::from_secs(30);

/// The longest pause that another system can ask for. Without this limit, a wrong `Retry-After`
/// header could stop a handler for days.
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

    pub fn on_success(&self, route: &Route, in_flight: &InFlight) {
        route.limits.record_success(in_flight.is_retry());
        if route.is_failing.swap(false, Ordering::Relaxed) {
            self.health.recover(&self.component(route));
        }
    }

    pub fn on_failure(&self, route: &Route, in_flight: &InFlight, error: HandlerError) -> Obstacle {
        let _ = in_flight.error_type.set(error.error_type());
        match error {
            HandlerError::Reject(reason) => Obstacle::DeadLetter {
                attempts: in_flight.state().attempts + 1,
                reason,
            },
            HandlerError::Retry(cause) => self.count_attempt(in_flight, &cause),
            HandlerError::Unavailable(cause) => self.back_off(route, in_flight, &cause),
            HandlerError::RetryAfter(delay, cause) => {
                self.pause(route, in_flight, delay.min(MAX_RETRY_AFTER), &cause)
            }
        }
    }

    /// Handles a failure that the event itself may have caused. Such an event may never succeed, so
    /// it gets a limited number of attempts and then becomes a dead letter.
    fn count_attempt(&self, in_flight: &InFlight, cause: &BoxError) -> Obstacle {
        let attempts = in_flight.state().attempts + 1;
        let error = error_chain(&**cause);
        if attempts as u32 >= self.max_attempts {
            return Obstacle::DeadLetter {
                attempts,
                reason: format!("failed {attempts} times: {error}"),
            };
        }
        log_failure(in_flight, attempts, &error);
        Obstacle::Retry {
            attempts,
            delay: self.backoff.delay(attempts as u32),
            error,
        }
    }

    /// Handles a failure of a dependency, such as a payment provider that is down. The failure does
    /// not count as an attempt, because a long outage would otherwise turn every event into a dead
    /// letter.
    fn back_off(&self, route: &Route, in_flight: &InFlight, cause: &BoxError) -> Obstacle {
        let state = in_flight.state();
        let error = error_chain(&**cause);
        // Only the first failure of an outage is logged, because an outage can fail thousands of
        // events.
        if !route.is_failing.swap(true, Ordering::Relaxed) {
            log_failure(in_flight, state.attempts, &error);
        }
        // If a migration has made a prepared statement stale, the statement fails until the
        // connection is closed. So that error gets the class that makes the runtime replace all
        // connections. Other SQL errors get no class, because such an error may concern only this
        // event, and each retry of the event would then replace all connections.
        let class = is_stale_plan(&**cause).then_some(DbErrorClass::Session);
        self.health
            .report_failure(&self.component(route), &error, class);

        // The backoff is limited to 10 % of the time that the event has been parked, but the limit
        // stays between 5 and 30 seconds. For example, an event that was parked 200 seconds ago is
        // due again within 20 seconds. So the backoff adds little to a long outage.
        let limit =
            Duration::from_secs_f64(state.age_seconds / 10.0).clamp(MAX_PAUSE, MAX_OUTAGE_BACKOFF);
        let delay = self.backoff.delay_up_to(limit, state.failures as u32 + 1);
        Obstacle::Retry {
            attempts: state.attempts,
            delay,
            error,
        }
    }

    /// Handles a failure in which the other system has said when to come back, for example with
    /// HTTP 429 and `Retry-After`. All calls that share the handler's limits pause for `delay`,
    /// because the other system would refuse them too.
    fn pause(
        &self,
        route: &Route,
        in_flight: &InFlight,
        delay: Duration,
        cause: &BoxError,
    ) -> Obstacle {
        let error = error_chain(&**cause);
        let is_new_pause = route.limits.pause(delay) == Pause::Started;
        let was_failing = route.is_failing.swap(true, Ordering::Relaxed);
        // Meeting a rate limit is normal while calls succeed between the pauses. The handler is
        // reported as failing only if a pause begins without a success since the previous failure.
        if is_new_pause && was_failing {
            self.health
                .report_failure(&self.component(route), &error, None);
        }
        if is_new_pause {
            tracing::info!(
                event_id = %in_flight.event.id, aggregate_id = in_flight.event.aggregate.key,
                correlation_id = in_flight.event.context.correlation_id, delay_seconds = delay.as_secs_f64(), error,
                "{} pauses, because its dependency has asked for a delay", self.component(route)
            );
        }
        Obstacle::Paused {
            delay,
            error: Some(error),
        }
    }
}

/// Decides what becomes of an event that has no handler and could not be committed. Only the inbox
/// can have failed, so the event is postponed, and no failure is counted.
pub(super) fn on_inbox_failure(in_flight: &InFlight, error: &HandlerError) -> Obstacle {
    let _ = in_flight.error_type.set("database");
    log_failure(in_flight, 0, &error.to_string());
    Obstacle::Postpone(MAX_PAUSE)
}

fn log_failure(InFlight { event, .. }: &InFlight, attempts: i32, error: &str) {
    tracing::warn!(
        event_id = %event.id, aggregate_id = event.aggregate.key,
        correlation_id = event.context.correlation_id, trace_id = event.context.trace_id(),
        attempts, error, "the handler failed; the event waits for its next attempt"
    );
}
