//! The metrics that count what has become of consumed events.

use super::commit::Committer;
use super::parked_store::ParkedReason;
use super::step::Outcome;
use crate::event::Envelope;
use crate::nats::stream::enum_name;
use crate::telemetry::metric;

/// Counts a message that is done. A malformed message has no `event`.
pub fn count_outcome(committer: &Committer, outcome: Outcome, event: Option<&Envelope>) {
    metrics::counter!(
        metric::DELIVERIES,
        "consumer" => committer.consumer.clone(),
        "event_type" => event.map_or("malformed", |event| type_label(committer, event)),
        "outcome" => enum_name(outcome),
    )
    .increment(1);
    if outcome == Outcome::Applied
        && let Some(age) = event.and_then(Envelope::appended_at).and_then(metric::age)
    {
        metrics::histogram!(metric::APPEND_TO_EFFECT_SECONDS).record(age);
    }
}

pub fn count_parked(committer: &Committer, event: &Envelope, reason: ParkedReason) {
    metrics::counter!(
        metric::PARKED_TOTAL,
        "event_type" => type_label(committer, event),
        "reason" => <&str>::from(reason),
    )
    .increment(1);
}

/// Only the types that have a handler become label values. Otherwise a producer could create any
/// number of time series in this service, by inventing event types.
fn type_label(committer: &Committer, event: &Envelope) -> &'static str {
    let route = committer.handlers.find(event);
    route.map_or("other", |route| route.event_type)
}
