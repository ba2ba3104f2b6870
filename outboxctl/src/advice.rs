//! What the CLI and the web UI both tell an operator about parked events and dead letters.

use std::collections::{BTreeMap, HashSet};

use crate::admin::{
    self, InboxEvent, InboxFilter, InboxTable, Operator, OperatorError, Pause, Resolution,
    Selection, Unhandled,
};
use crate::format::{events, shell_word, time};
use crate::output::optional;

/// Returns a line for each missing handler that one of `listed` waits for.
pub async fn missing_handlers(
    operator: &Operator,
    listed: impl IntoIterator<Item = &InboxEvent>,
) -> Result<Vec<String>, OperatorError> {
    let needed: HashSet<(&String, &String)> = listed
        .into_iter()
        .filter_map(|event| Some((&event.consumer, event.unhandled_type.as_ref()?)))
        .collect();
    if needed.is_empty() {
        return Ok(Vec::new());
    }
    let mut unhandled = admin::unhandled(operator).await?;
    unhandled.retain(|missing| needed.contains(&(&missing.consumer, &missing.event_type)));
    let service = operator.service().await?;
    let lines = unhandled.iter().map(|it| missing_handler(it, &service));
    Ok(lines.collect())
}

pub fn missing_handler(unhandled: &Unhandled, service: &str) -> String {
    let Unhandled {
        consumer,
        event_type,
        event_version,
        ..
    } = unhandled;
    format!(
        "no running release of {consumer} handles {event_type} in version {event_version}, which holds up {}: {}",
        events(unhandled.events),
        cure(unhandled, service)
    )
}

/// Says what to do about a missing handler of `service`.
pub fn cure(unhandled: &Unhandled, service: &str) -> String {
    if unhandled.has_other_version {
        return "deploy a handler for that version".to_owned();
    }
    let choice = if unhandled.is_subject_filter() {
        "deploy a release with this subject filter, or retire the filter"
    } else {
        "deploy a handler, or skip the type for good"
    };
    format!(
        "{choice} with the database of {service}: outboxctl ignore {} --subscription {}",
        shell_word(&unhandled.event_type),
        shell_word(&unhandled.consumer)
    )
}

pub fn describe_pause(pause: &Pause) -> String {
    format!(
        "{} pauses its calls for {} until {}, because the other system has asked for that",
        pause.consumer,
        pause.event_type,
        time(&pause.until)
    )
}

/// Returns what an operator must know about a retry or a discard of these events.
pub async fn warnings(
    operator: &Operator,
    resolution: Resolution,
    events: &[InboxEvent],
) -> Result<Vec<String>, OperatorError> {
    if resolution == Resolution::Discard {
        let calls = earlier_calls(operator, events).await?;
        return Ok(lost_effects(events).into_iter().chain(calls).collect());
    }
    let pauses = admin::pauses(operator).await?;
    let lines = pauses.iter().filter(|_| !events.is_empty()).map(|pause| {
        let pause = describe_pause(pause);
        format!("A retry that calls the same system must wait, unless the service has restarted since: {pause}.")
    });
    Ok(lines.collect())
}

/// Returns the reason of an event, and explains it if it is only the database's word.
pub fn reason(event: &InboxEvent) -> &str {
    match &*event.reason {
        "gap" => "gap: it waits for an earlier event of its aggregate",
        "ready" => "ready: it waits for its first attempt",
        other => other,
    }
}

/// Returns the dead letter or the parked event that holds up the first of `listed` which waits for an
/// earlier event. Returns `None` if none waits, or if the earlier event has not arrived.
pub async fn earlier_event(
    operator: &Operator,
    listed: impl IntoIterator<Item = &InboxEvent>,
) -> Result<Option<(InboxTable, InboxEvent)>, OperatorError> {
    let waits = |event: &&InboxEvent| !event.can_retry && event.next_attempt_at.is_none();
    let Some(event) = listed.into_iter().find(waits) else {
        return Ok(None);
    };
    let filter = InboxFilter {
        selection: Selection {
            aggregate: Some(aggregate(event)),
            ..Selection::default()
        },
        subscription: Some(event.consumer.clone()),
        limit: Some(100),
        ..InboxFilter::default()
    };
    // The filter also matches the keys of other aggregates that look like this name.
    let is_earlier = |it: &InboxEvent| {
        (&it.source, &it.aggregate_type, &it.aggregate_id)
            == (&event.source, &event.aggregate_type, &event.aggregate_id)
            && it.aggregate_sequence < event.aggregate_sequence
    };
    for table in [InboxTable::DeadLetters, InboxTable::Parked] {
        let found = admin::inbox_events(operator, table, &filter).await?;
        if let Some(first) = found.into_iter().find(is_earlier) {
            return Ok(Some((table, first)));
        }
    }
    Ok(None)
}

/// Such as `order/42`.
fn aggregate(event: &InboxEvent) -> String {
    let [kind, key] = [&event.published_aggregate_type, &event.aggregate_id].map(optional);
    format!("{kind}/{key}")
}

/// Returns a warning if a third party has been called for any of these events, because no discard
/// undoes that call.
async fn earlier_calls(
    operator: &Operator,
    discarded: &[InboxEvent],
) -> Result<Option<String>, OperatorError> {
    let ids = Vec::from_iter(discarded.iter().filter_map(|event| event.event_id));
    let steps = admin::external_steps(operator, &ids).await?;
    let called: HashSet<_> = steps.iter().map(|step| Some(step.event_id)).collect();
    let Some(first) = discarded.iter().find(|it| called.contains(&it.event_id)) else {
        return Ok(None);
    };
    let own = steps
        .iter()
        .filter(|it| Some(it.event_id) == first.event_id);
    let own = Vec::from_iter(own.map(|it| format!("{}: {}", it.actor, it.description)));
    Ok(Some(format!(
        "A discard undoes no call to a third party, and there are such calls for {}. For {}, {}.",
        events(called.len() as i64),
        aggregate(first),
        own.join("; ")
    )))
}

/// Says what a discard of these events leaves undone, and names each type with its first aggregate,
/// even if a table ends before them. Returns `None` if all are malformed, and so could never have had an effect.
fn lost_effects(discarded: &[InboxEvent]) -> Option<String> {
    let mut by_type = BTreeMap::new();
    for event in discarded {
        if let (Some(name), Some(kind), Some(key)) = (
            &event.event_type,
            &event.published_aggregate_type,
            &event.aggregate_id,
        ) {
            by_type.entry(name).or_insert((kind, key, 0)).2 += 1;
        }
    }
    let types = Vec::from_iter(
        by_type
            .iter()
            .map(|(name, (kind, key, count))| match count {
                1 => format!("{name} of {kind}/{key}"),
                _ => format!("{name} of {kind}/{key} and {} more", count - 1),
            }),
    );
    (!types.is_empty()).then(|| {
        format!(
            "After a discard, no handler ever runs for {}. Whatever the handler would have done, such as a refund, is then yours to do, unless it has been done already.",
            types.join(", ")
        )
    })
}
