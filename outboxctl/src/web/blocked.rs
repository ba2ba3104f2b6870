//! Blocked aggregates, incidents and leases.

use maud::{Html, html};

use super::Ui;
use super::change::repair_button;
use super::components::{aggregate_link, ago, error, escape, event_link, table, text};
use super::filter::Filter;
use super::repair::Repair;
use crate::admin::Status;
use crate::format::duration;

pub(super) fn blocked_aggregates(ui: &Ui, status: &Status) -> Html {
    html! {
        @if !status.blocked.is_empty() {
            section id={ "blocked-" (status.service) } {
                h2 { "Blocked in " (status.service) }
                (table(["Aggregate", "Failed event", "Since", "Behind it", "Reason", ""], status.blocked.iter().map(|blocked| [
                    aggregate_link(&blocked.aggregate_type, &blocked.aggregate_id),
                    html! { (escape(&blocked.event_type)) " " (event_link(blocked.failed_event_id)) },
                    ago(&blocked.failed_at),
                    text(blocked.successors),
                    error(blocked.last_error.as_deref()),
                    repair_button(ui, Repair::Requeue, &Filter::of(&status.service, blocked.failed_event_id)),
                ])))
                (repair_button(ui, Repair::Requeue, &Filter::of(&status.service, "")))
            }
        }
    }
}

pub(super) fn incidents(ui: &Ui, status: &Status) -> Html {
    let repair = |kind: &str| match kind {
        "stream_purged" | "messages_missed" => Repair::Republish,
        _ => Repair::Resolve,
    };
    html! {
        @if !status.incidents.is_empty() {
            section {
                h2 id={ "incidents-" (status.service) } { "Incidents in " (status.service) }
                (table(["Incident", "Stream", "Subscriptions", "Events", "Detected", "State", ""], status.incidents.iter().map(|incident| [
                    text(&incident.kind),
                    text(&incident.stream),
                    text(incident.subscriptions.join(", ")),
                    text(incident.events),
                    ago(&incident.noticed_at),
                    html! { @if incident.resolved_at.is_some() { "resolved" } @else { "open" } },
                    html! { @if incident.resolved_at.is_none() { (repair_button(ui, repair(&incident.kind), &Filter::of(&status.service, &incident.kind))) } },
                ])))
            }
        }
    }
}

pub(super) fn leases(ui: &Ui, status: &Status) -> Html {
    html! {
        section {
            h2 id={ "leases-" (status.service) } { "Leases in " (status.service) }
            @if status.leases.is_empty() {
                p.quiet { "No relay holds an event." }
            } @else {
                (table(["Relay", "Events", "Expired", "Time left", ""], status.leases.iter().map(|lease| [
                    text(&lease.worker),
                    text(lease.events),
                    text(lease.expired),
                    html! { (duration(lease.seconds_left)) },
                    repair_button(ui, Repair::Release, &Filter::of(&status.service, &lease.worker)),
                ])))
            }
        }
    }
}
