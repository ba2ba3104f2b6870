//! Finds the problems in a status.

use crate::admin::{ConsumerStatus, Gap, InboxTable, Incident, NO_HANDLER, ParkedCount, Status};
use crate::advice::{describe_pause, missing_handler};
use crate::format::{counted, duration, events, shell_word, url};

/// A backlog without progress for this long is a stall.
pub const STALL_SECONDS: f64 = 10.0;

/// A longer wait is a problem even if other events progress.
const MAX_WAIT_SECONDS: f64 = 60.0;

/// Something that needs an operator.
#[derive(Debug, serde::Serialize)]
#[serde(transparent)]
pub struct Problem {
    pub text: String,
    /// The web UI's list of the affected items.
    #[serde(skip)]
    pub link: Option<String>,
    /// What the problem is about, if the status of another service can have the same problem. For
    /// example, both the producer and the subscriber see that a subscription has stalled.
    #[serde(skip)]
    pub shared_subject: Option<String>,
    /// What many problems of this kind are called, if there can be many.
    #[serde(skip)]
    pub kind: Option<&'static str>,
}

impl Problem {
    fn new(text: String, link: Option<String>) -> Self {
        Self {
            text,
            link,
            shared_subject: None,
            kind: None,
        }
    }

    fn of_kind(self, kind: &'static str) -> Self {
        Self {
            kind: Some(kind),
            ..self
        }
    }
}

pub fn problems<'a>(
    status: &Status,
    broker_errors: &[String],
    consumers: impl Iterator<Item = &'a ConsumerStatus>,
) -> Vec<Problem> {
    let timeouts = status.overdue_timeouts.iter().map(|(event_type, count)| {
        format!(
            "{} of type {event_type} overdue: check that a running instance has a handler for this type, and that no repair holds timeouts back",
            counted(*count, "timeout")
        )
    });
    let rebuilds = status
        .rebuilds
        .iter()
        .map(|(name, at)| format!("{name} is incomplete: its rebuild is at message {at}"));
    let of_the_broker = broker_errors.iter().map(|text| Problem {
        shared_subject: Some(text.clone()),
        ..Problem::new(text.clone(), None)
    });
    let stalls = consumers.filter_map(|consumer| {
        let link = format!("/flow#stream-{}", consumer.stream);
        Some(Problem {
            shared_subject: Some(format!("{} on {}", consumer.name, consumer.stream)),
            ..Problem::new(describe_stall(consumer)?, Some(link))
        })
    });
    let of_the_domain = status.domain_problems.iter().map(|text| {
        Problem::new(text.clone(), None).of_kind("problems in the service's own tables")
    });
    let unlinked = timeouts
        .chain(rebuilds)
        .map(|text| Problem::new(text, None));
    of_the_broker
        .chain(stalls)
        .chain(of_the_domain)
        .chain(unlinked)
        .chain(outbox_problems(status))
        .chain(inbox_problems(status))
        .collect()
}

/// Says why events are parked, whether or not they have waited long enough to be a problem.
pub fn causes(status: &Status) -> Vec<String> {
    let errors = status.parked.iter().filter_map(|parked| {
        let error = parked.error.as_ref()?;
        Some(format!(
            "a handler of {} has failed: {error}",
            parked.consumer
        ))
    });
    let pauses = status.pauses.iter().map(describe_pause);
    pauses.chain(errors).collect()
}

fn outbox_problems(status: &Status) -> Vec<Problem> {
    let mut problems = Vec::new();
    let mut add = |text, link| problems.push(Problem::new(text, Some(link)));
    let service = &*status.service;
    let list = |state| url("/events", &[("service", service), ("state", state)]);
    for state in ["failed", "blocked"] {
        if let Some(&count) = status.states.get(state) {
            add(
                format!("{} {state}: outboxctl list --state {state}", events(count)),
                list(state),
            );
        }
    }
    if let Some(text) = describe_late_events(status) {
        let state = ["scheduled", "ready"]
            .into_iter()
            .find(|state| status.states.contains_key(*state));
        add(text, list(state.unwrap_or("leased")));
    }
    for lease in status.leases.iter().filter(|lease| lease.expired > 0) {
        let leases = counted(lease.expired, "lease");
        add(
            format!(
                "{leases} of {} expired, and no relay has taken over",
                lease.worker
            ),
            format!("/flow#leases-{service}"),
        );
    }
    for incident in status
        .incidents
        .iter()
        .filter(|incident| incident.resolved_at.is_none())
    {
        let Incident {
            kind,
            stream,
            first_sequence,
            last_sequence,
            ..
        } = incident;
        let repair = match &**kind {
            "stream_purged" => ", and then repair it: outboxctl republish",
            "messages_missed" => ", or if you have not tried it yet: outboxctl republish",
            _ => "",
        };
        let count = events(incident.events);
        add(
            format!(
                "{kind}: {count} of {stream}, sequences {first_sequence} to {last_sequence}; see docs/runbook.md#{kind}{repair}"
            ),
            format!("/flow#incidents-{service}"),
        );
    }
    problems
}

/// Each command names its subscription. With another service's database it then fails, and says which
/// database it needs, where it would otherwise list nothing.
fn inbox_problems(status: &Status) -> Vec<Problem> {
    let list = |path, filter: &[(&str, &str)]| {
        Some(url(
            path,
            &[&[("service", &*status.service)], filter].concat(),
        ))
    };
    let gaps = status.gaps.iter().map(|gap| {
        let aggregate = format!("{}/{}", gap.aggregate_type, gap.aggregate_id);
        let link = list("/parked", &[("aggregate", &aggregate)]);
        Problem::new(describe_gap(gap), link).of_kind("aggregates that miss an event")
    });
    let unhandled = status.unhandled.iter().map(|unhandled| {
        // Unlike a filter by type, this also lists the events that wait behind those of the type.
        let reason = format!(
            "handles {} in version {}",
            unhandled.event_type, unhandled.event_version
        );
        let link = list(
            "/parked",
            &[("subscription", &unhandled.consumer), ("error", &reason)],
        );
        Problem::new(missing_handler(unhandled, &status.service), link)
            .of_kind("types without a handler")
    });
    let stored = |text, table, subscription: &str| {
        let command = format!(
            "outboxctl {table} list --subscription {}",
            shell_word(subscription)
        );
        let link = url(
            &format!("/{table}"),
            &[("service", &status.service), ("subscription", subscription)],
        );
        Problem::new(format!("{text}: {command}"), Some(link))
    };
    let parked = status.parked.iter().filter_map(|parked| {
        // Subscriptions can share their call limits, so one pause may hold the events of any of them.
        Some(stored(
            describe_parked(parked, status.pauses.is_empty())?,
            InboxTable::Parked,
            &parked.consumer,
        ))
    });
    let with_dead_letters = status.inboxes.iter().filter(|inbox| inbox.dead_letters > 0);
    let dead_letters = with_dead_letters.map(|inbox| {
        let text = format!(
            "{} in {}",
            counted(inbox.dead_letters, "dead letter"),
            inbox.consumer
        );
        stored(text, InboxTable::DeadLetters, &inbox.consumer)
    });
    gaps.chain(unhandled)
        .chain(parked)
        .chain(dead_letters)
        .collect()
}

fn describe_late_events(status: &Status) -> Option<String> {
    let age = status
        .oldest_waiting_seconds
        .filter(|age| *age > STALL_SECONDS)?;
    let waits = format!(
        "an event has waited for its publication for {}",
        duration(age)
    );
    if status.retrying > 0 {
        return Some(format!(
            "{waits}; the broker did not take {}: outboxctl list --state scheduled",
            events(status.retrying)
        ));
    }
    match status.last_publication_seconds {
        Some(last) if last <= STALL_SECONDS => (age > MAX_WAIT_SECONDS).then_some(waits),
        Some(last) => Some(format!(
            "{waits}, and no relay has published any for {}",
            duration(last)
        )),
        None => Some(format!("{waits}, and no relay has published any")),
    }
}

fn describe_stall(consumer: &ConsumerStatus) -> Option<String> {
    let ConsumerStatus {
        name,
        stream,
        idle_seconds,
        ..
    } = consumer;
    let behind = (consumer.pending + consumer.ack_pending) as i64;
    if consumer.is_paused {
        let behind = counted(behind, "message");
        return Some(format!(
            "{name} is paused on {stream}, {behind} behind: nats consumer resume {stream} {name}"
        ));
    }
    if behind == 0 || *idle_seconds <= STALL_SECONDS {
        return None;
    }
    let behind = counted(behind, "message");
    let idle = duration(*idle_seconds);
    Some(format!(
        "{name} is {behind} behind on {stream} and has made no progress for {idle}"
    ))
}

fn describe_gap(gap: &Gap) -> String {
    let Gap {
        consumer,
        source,
        aggregate_type,
        aggregate_id,
        ..
    } = gap;
    let missing = match (gap.first_missing_sequence, gap.last_missing_sequence) {
        (first, last) if first < last => {
            format!("events {first} to {last} of {aggregate_type} {aggregate_id} are")
        }
        (_, last) => format!("event {last} of {aggregate_type} {aggregate_id} is"),
    };
    let service = source.trim_start_matches('/');
    format!(
        "{missing} missing in {consumer}. If {service} has skipped a sequence, see docs/runbook.md#inboxeventsmissing. \
         Otherwise, with the database of {service}: outboxctl replay --aggregate {}",
        shell_word(&format!("{aggregate_type}/{aggregate_id}"))
    )
}

fn describe_parked(parked: &ParkedCount, is_unpaused: bool) -> Option<String> {
    let ParkedCount {
        consumer, reason, ..
    } = parked;
    if reason == NO_HANDLER {
        return None;
    }
    // Due events alone prove nothing: they may wait for the retry budget, or for a free slot.
    if is_unpaused && parked.overdue > 0 && parked.idle_seconds > STALL_SECONDS {
        return Some(format!(
            "{} parked for {consumer} and due, but no consumer takes them",
            events(parked.overdue)
        ));
    }
    let age = duration(parked.oldest_seconds);
    (parked.oldest_seconds > MAX_WAIT_SECONDS).then(|| {
        format!(
            "{} parked for {consumer} ({reason}), the oldest for {age}",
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
        assert_eq!(
            describe_stall(&consumer(0, 0, 3600.0)),
            None,
            "it has every message"
        );
        assert_eq!(
            describe_stall(&consumer(1000, 256, 1.0)),
            None,
            "it makes progress"
        );
        let line = "reader is 3 messages behind on THINGS and has made no progress for 2m";
        assert_eq!(
            describe_stall(&consumer(2, 1, 120.0)).as_deref(),
            Some(line)
        );
        let paused = ConsumerStatus {
            is_paused: true,
            ..consumer(2, 0, 1.0)
        };
        let line =
            "reader is paused on THINGS, 2 messages behind: nats consumer resume THINGS reader";
        assert_eq!(describe_stall(&paused).as_deref(), Some(line));
    }
}
