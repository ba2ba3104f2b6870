//! Reports the parked events for which no running release has a handler, with a gauge and in the log.
//! The parked loop passes in the queues that it has left alone.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use super::store::Queue;
use crate::consumer::counters::OTHER_TYPE;
use crate::consumer::handlers::Handlers;
use crate::consumer::releases::other_filters;
use crate::consumer::subscription::TIMEOUTS;
use crate::telemetry::metric;

const LOG_INTERVAL: Duration = Duration::from_secs(60);

/// How many types get a series and a log line of their own. Without this limit, a producer could
/// create any number of both, by inventing types.
const MAX_TYPES: usize = 50;

#[derive(Default)]
pub struct UnhandledReport {
    /// When each type was last logged. A type stays here, because its series must go back to 0.
    logged_at: BTreeMap<String, Option<Instant>>,
}

impl UnhandledReport {
    pub fn update(&mut self, consumer: &str, handlers: &Handlers, left: &[Queue]) {
        let mut counts = BTreeMap::from([(OTHER_TYPE, 0)]);
        // During a deploy, the other release takes its events within seconds. No release registers
        // its handlers of timeouts, so only the time that passes shows that nobody takes those.
        let is_unhandled = |queue: &&Queue| match consumer {
            TIMEOUTS => queue.is_overdue,
            _ => !queue.known.has_handler && queue.due > 0,
        };
        for queue in left.iter().filter(is_unhandled) {
            let label = if self.log(consumer, handlers, queue) {
                &queue.event_type
            } else {
                OTHER_TYPE
            };
            *counts.entry(label).or_default() += queue.due;
        }
        for event_type in self.logged_at.keys() {
            counts.entry(event_type).or_default();
        }
        for (event_type, count) in counts {
            metrics::gauge!(
                metric::UNHANDLED,
                "consumer" => consumer.to_owned(),
                "event_type" => event_type.to_owned(),
            )
            .set(count as f64);
        }
    }

    /// Logs the queue's type, unless that was done within the last minute. Returns false if too many
    /// types have been reported already.
    fn log(&mut self, consumer: &str, handlers: &Handlers, queue: &Queue) -> bool {
        let event_type = &queue.event_type;
        if self.logged_at.len() >= MAX_TYPES && !self.logged_at.contains_key(event_type) {
            return false;
        }
        let logged_at = self.logged_at.entry(event_type.clone()).or_default();
        if logged_at.is_none_or(|at| at.elapsed() >= LOG_INTERVAL) {
            *logged_at = Some(Instant::now());
            tracing::warn!(
                subscription = consumer,
                event_type,
                version = queue.event_version,
                "events wait, because no running release has a handler for them; {}",
                advice(consumer, handlers, queue)
            );
        }
        true
    }
}

/// The text leaves the type to the line's field, because a producer chooses the type, and an operator
/// may paste the command into a shell. `outboxctl status` prints the whole command.
fn advice(consumer: &str, handlers: &Handlers, queue: &Queue) -> &'static str {
    if other_filters::filter_of(&queue.event_type).is_some() {
        "deploy a release with this subject filter, or retire the filter with `outboxctl ignore`"
    } else if consumer == TIMEOUTS {
        // outboxctl refuses to discard a timeout that the service requires.
        "deploy a handler for this type and version"
    } else if handlers.has_type(&queue.event_type) {
        "deploy a handler for this type and version, or run `outboxctl parked discard`"
    } else if queue.known.is_ignored.is_some() {
        "deploy their handler again, or retire it with `outboxctl ignore`"
    } else {
        "deploy a handler, or skip the type with `Handlers::ignoring` or `outboxctl ignore`"
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::consumer::releases::event_types::KnownType;

    #[test]
    fn a_timeout_is_reported_only_when_another_release_has_had_time_to_take_it() {
        for is_overdue in [false, true] {
            let queue = Queue {
                event_type: "Reminder".to_owned(),
                event_version: 1,
                failures: 1,
                due: 1,
                due_in_seconds: 0.0,
                is_overdue,
                known: KnownType {
                    has_handler: false,
                    is_ignored: None,
                },
            };
            let mut report = UnhandledReport::default();
            report.update(TIMEOUTS, &Handlers::new(), &[queue]);
            assert_eq!(report.logged_at.contains_key("Reminder"), is_overdue);
        }
    }
}
