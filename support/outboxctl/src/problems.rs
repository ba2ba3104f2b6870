//! Decides what of a status needs an operator.

use outbox_core::admin::{ConsumerStatus, ParkedCount, Status};

use crate::broker_status::BrokerStatus;
use crate::readable::{counted, duration, events};

/// A healthy service moves all that waits within this time. Under load the wait may be longer, but something moves.
const STILL_SECONDS: f64 = 10.0;

/// What waits longer is a problem even if other events move.
const LONG_SECONDS: f64 = 60.0;

/// One line for each thing that needs an operator.
pub(crate) fn problems(status: &Status, broker: &BrokerStatus) -> Vec<String> {
    let mut problems = broker.faults.clone();
    let count = |state: &str| status.states.get(state).copied().unwrap_or_default();
    for state in ["failed", "blocked"] {
        if count(state) > 0 {
            problems.push(format!("{} {state}: outboxctl list --state {state}", events(count(state))));
        }
    }
    problems.extend(describe_late_events(status));
    for lease in status.leases.iter().filter(|lease| lease.expired > 0) {
        let leases = counted(lease.expired, "lease");
        problems.push(format!("{leases} of {} expired, and no relay has taken the events over", lease.worker));
    }
    problems.extend(broker.consumers().filter_map(describe_stall));
    for loss in status.losses.iter().filter(|loss| loss.resolved_at.is_none()) {
        let outbox_core::admin::Incident { kind, stream, first_sequence, last_sequence, .. } = loss;
        let advice = match &**kind {
            "messages_missed" | "stream_purged" => "outboxctl republish repairs it",
            _ => "the runbook's section DataLossDetected says what to do",
        };
        problems.push(format!(
            "{kind}: {} of {stream}, sequences {first_sequence} to {last_sequence}; {advice}",
            events(loss.events)
        ));
    }
    problems.extend(status.parked.iter().filter_map(describe_parked));
    if status.dead_letters > 0 {
        let letters = counted(status.dead_letters, "dead letter");
        problems.push(format!("{letters}: outboxctl dead-letters list"));
    }
    problems.extend(status.domain_problems.iter().cloned());
    problems
}

/// A line about events that wait for their publication, if no relay publishes or one event waits for long.
fn describe_late_events(status: &Status) -> Option<String> {
    let age = status.oldest_waiting_seconds.filter(|age| *age > STILL_SECONDS)?;
    let waits = format!("an event has waited for its publication for {}", duration(age));
    if status.retrying > 0 {
        return Some(format!(
            "{waits}; the broker did not take {}: outboxctl list --state scheduled",
            events(status.retrying)
        ));
    }
    match status.last_publication_seconds {
        Some(last) if last <= STILL_SECONDS => (age > LONG_SECONDS).then_some(waits),
        Some(last) => Some(format!("{waits}, and no relay has published any for {}", duration(last))),
        None => Some(format!("{waits}, and no relay has published any")),
    }
}

/// A line about a consumer that is behind and makes no progress.
fn describe_stall(consumer: &ConsumerStatus) -> Option<String> {
    let ConsumerStatus { name, stream, idle_seconds, .. } = consumer;
    let behind = (consumer.pending + consumer.ack_pending) as i64;
    if consumer.is_paused {
        let behind = counted(behind, "message");
        return Some(format!("{name} is paused on {stream}, {behind} behind: nats consumer resume {stream} {name}"));
    }
    if behind == 0 || *idle_seconds <= STILL_SECONDS {
        return None;
    }
    let (behind, idle) = (counted(behind, "message"), duration(*idle_seconds));
    Some(format!("{name} is {behind} behind on {stream} and has made no progress for {idle}"))
}

/// A line about parked events that no consumer takes, or that have waited for long.
fn describe_parked(parked: &ParkedCount) -> Option<String> {
    let ParkedCount { consumer, reason, .. } = parked;
    if parked.overdue > 0 {
        return Some(format!("{} parked for {consumer} and due, but no consumer takes them", events(parked.overdue)));
    }
    let age = duration(parked.oldest_seconds);
    (parked.oldest_seconds > LONG_SECONDS).then(|| {
        format!(
            "{} parked for {consumer} ({reason}), the oldest for {age}: outboxctl parked list",
            events(parked.events)
        )
    })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_idle_consumer_is_a_problem_only_if_it_is_behind() {
        let consumer = |pending, ack_pending, idle_seconds| ConsumerStatus {
            stream: "THINGS".to_owned(),
            name: "reader".to_owned(),
            pending,
            ack_pending,
            redelivered: 0,
            delivered_up_to: 9,
            acknowledged_up_to: 9,
            idle_seconds,
            is_paused: false,
        };
        assert_eq!(describe_stall(&consumer(0, 0, 3600.0)), None, "it has every message");
        assert_eq!(describe_stall(&consumer(1000, 256, 1.0)), None, "it makes progress");
        let line = "reader is 3 messages behind on THINGS and has made no progress for 2m";
        assert_eq!(describe_stall(&consumer(2, 1, 120.0)).as_deref(), Some(line));
        let paused = ConsumerStatus { is_paused: true, ..consumer(2, 0, 1.0) };
        let line = "reader is paused on THINGS, 2 messages behind: nats consumer resume THINGS reader";
        assert_eq!(describe_stall(&paused).as_deref(), Some(line));
    }
}
