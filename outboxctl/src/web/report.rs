//! What a preview or a finished repair shows of the events that it concerns.

use maud::{Html, html};

use super::components::{aggregate_of, escape, event_link, table, text};
use crate::admin::{Impact, InboxEvent, Incident, Repaired, Resolved};
use crate::advice::reason;
use crate::format::{self, counted};

/// How many events a summary lists.
const MAX_ROWS: usize = 100;

/// What a repair has done, or would do.
#[derive(Clone)]
pub(super) struct RepairReport {
    pub count: i64,
    pub summary: Html,
}

impl From<Repaired> for RepairReport {
    fn from(result: Repaired) -> Self {
        let summary = html! {
            (changed_meanwhile(result.refused.len()))
            @if result.successors > 0 { p { "This unblocks " (format::events(result.successors as i64)) "." } }
            @if result.impact.total.events > 0 { (impact_table(&result.impact)) }
        };
        Self {
            count: result.impact.total.events,
            summary,
        }
    }
}

fn changed_meanwhile(count: usize) -> Html {
    html! {
        @if count > 0 {
            p.error { "A service or another operator has dealt with " (format::events(count as i64)) " since the preview." }
        }
    }
}

/// Reports on a retry or a discard of `selected` events.
pub(super) fn inbox_report(result: &Resolved, selected: usize) -> RepairReport {
    let summary = html! {
        (changed_meanwhile(selected - result.resolved.len() - result.refused.len()))
        @for (aggregate, first, last) in result.skipped.iter().take(MAX_ROWS) {
            p.error { "The sequences " (first) " to " (last) " of " (escape(aggregate)) " never arrived and are skipped." }
        }
        @if result.skipped.len() > MAX_ROWS {
            p.error { "The same goes for " (counted((result.skipped.len() - MAX_ROWS) as i64, "more gap")) "." }
        }
        @if !result.refused.is_empty() {
            h2 { "Refused: " (result.refused.len()) }
            (event_table(result.refused.iter().map(|(event, reason)| (event, &**reason))))
            @if !result.resolved.is_empty() { h2 { "Accepted: " (result.resolved.len()) } }
        }
        @if !result.resolved.is_empty() { (event_table(result.resolved.iter().map(|event| (event, reason(event))))) }
        @if !result.waiting.is_empty() {
            h2 { "Waiting behind them, and next to take effect: " (result.waiting.len()) }
            (event_table(result.waiting.iter().map(|event| (event, reason(event)))))
        }
    };
    RepairReport {
        count: result.resolved.len() as i64,
        summary,
    }
}

fn event_table<'a>(events: impl ExactSizeIterator<Item = (&'a InboxEvent, &'a str)>) -> Html {
    let count = events.len();
    let rows = events.take(MAX_ROWS).map(|(event, reason)| {
        [
            text(event.event_type.as_deref().unwrap_or("malformed")),
            aggregate_of(event),
            event.event_id.map_or_else(|| text(event.id), event_link),
            text(&event.consumer),
            text(reason),
        ]
    });
    html! {
        (table(["Type", "Aggregate", "Event", "Subscription", "Reason"], rows))
        @if count > MAX_ROWS { p.quiet { "These are the first " (MAX_ROWS) " of " (count) "." } }
    }
}

pub(super) fn incident_table(incidents: &[Incident]) -> Html {
    let rows = incidents.iter().map(|incident| {
        [
            text(&incident.kind),
            text(&incident.stream),
            text(incident.events),
        ]
    });
    table(["Incident", "Stream", "Events"], rows)
}

pub(super) fn impact_table(impact: &Impact) -> Html {
    let time = |time: &Option<String>| html! { @if let Some(at) = time { time datetime=(at) { (format::time(at)) } } };
    table(
        ["Type", "Events", "Aggregates", "Oldest", "Newest"],
        impact.types.iter().map(|part| {
            let name = part.event_type.as_deref().unwrap_or_default();
            [
                text(name),
                text(part.events),
                text(part.aggregates),
                time(&part.oldest),
                time(&part.newest),
            ]
        }),
    )
}
