//! The metrics that count what has become of consumed events.

use strum::VariantNames;

use super::commit::Committer;
use super::parking::store::ParkedReason;
use super::step::Outcome;
use crate::event::Envelope;
use crate::telemetry::metric;

pub const OTHER_TYPE: &str = "other";
const MALFORMED: &str = "malformed";

/// Exports each series of deliveries as 0. An alert looks for an increase, and would miss the first
/// deliveries if their series began with them.
pub fn start_at_zero(committer: &Committer) {
    let handled_types = committer.handlers.routes().map(|route| route.event_type);
    for event_type in handled_types.chain([OTHER_TYPE]) {
        for outcome in Outcome::VARIANTS {
            deliveries(committer, event_type, outcome).increment(0);
        }
    }
    deliveries(committer, MALFORMED, Outcome::Dead.into()).increment(0);
}

/// Counts a message that is done. A malformed message has no `event`.
pub fn count_outcome(committer: &Committer, outcome: Outcome, event: Option<&Envelope>) {
    let event_type = event.map_or(MALFORMED, |event| type_label(committer, event));
    deliveries(committer, event_type, outcome.into()).increment(1);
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

fn deliveries(
    committer: &Committer,
    event_type: &'static str,
    outcome: &'static str,
) -> metrics::Counter {
    metrics::counter!(
        metric::DELIVERIES,
        "consumer" => committer.consumer.clone(),
        "event_type" => event_type,
        "outcome" => outcome,
    )
}

/// Only the types that have a handler become label values. Otherwise a producer could create any
/// number of time series in this service, by inventing event types.
fn type_label(committer: &Committer, event: &Envelope) -> &'static str {
    let route = committer.handlers.find(event);
    route.map_or(OTHER_TYPE, |route| route.event_type)
}
