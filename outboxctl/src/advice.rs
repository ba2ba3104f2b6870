//! What the CLI and the web UI both tell an operator about parked events and dead letters.

use std::collections::{BTreeMap, HashSet};

use outbox_core::admin::{self, InboxEvent, Operator, OperatorError, Unhandled};

use crate::format::{events, shell_word};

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
    Ok(unhandled.iter().map(missing_handler).collect())
}

pub fn missing_handler(unhandled: &Unhandled) -> String {
    let Unhandled {
        consumer,
        event_type,
        event_version,
        ..
    } = unhandled;
    let waiting = format!(
        "no running release of {consumer} handles {event_type} in version {event_version}, which holds up {}",
        events(unhandled.events)
    );
    if unhandled.has_other_version {
        return format!("{waiting}: deploy a handler for that version");
    }
    let cure = if unhandled.is_subject_filter() {
        "deploy a release with this subject filter, or retire the filter"
    } else {
        "deploy a handler, or skip the type for good"
    };
    format!(
        "{waiting}: {cure}: outboxctl ignore {} --subscription {}",
        shell_word(event_type),
        shell_word(consumer)
    )
}

/// Says what a discard of these events leaves undone, and names each type with its first aggregate,
/// even if a table ends before them. Returns `None` if all are malformed, and so could never have had an effect.
pub fn cost_of_discard(discarded: &[InboxEvent]) -> Option<String> {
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
