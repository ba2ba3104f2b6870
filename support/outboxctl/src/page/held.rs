//! What holds events back, with its repair.

use maud::{Markup, html};
use outbox_core::admin::Status;

use super::Page;
use super::change::offer;
use super::parts::{aggregate_link, ago, error, event_link, table, visible};
use super::repair::Repair;
use crate::readable::duration;

/// The aggregates that a failed event holds up.
pub(super) fn held_up(page: &Page, status: &Status) -> Markup {
    html! {
        @if !status.blocked.is_empty() {
            section {
                h2 { "Held up in " (status.service) }
                (table(["Aggregate", "Failed event", "Since", "Behind it", "Reason", ""], status.blocked.iter().map(|held| [
                    aggregate_link(&held.aggregate_type, &held.aggregate_id),
                    html! { (visible(&held.event_type)) " " (event_link(held.failed_event_id)) },
                    ago(&held.failed_at),
                    html! { (held.followers) },
                    error(held.last_error.as_deref()),
                    offer(page, &status.service, Repair::Requeue, held.failed_event_id),
                ])))
                (offer(page, &status.service, Repair::Requeue, ""))
            }
        }
    }
}

/// What a store lost although it had acknowledged it.
pub(super) fn losses(page: &Page, status: &Status) -> Markup {
    let repair = |kind: &str| match kind {
        "stream_purged" | "messages_missed" => Repair::Republish,
        _ => Repair::Resolve,
    };
    html! {
        @if !status.losses.is_empty() {
            section {
                h2 { "Losses in " (status.service) }
                (table(["Loss", "Stream", "Events", "Noticed", "State", ""], status.losses.iter().map(|loss| [
                    html! { (loss.kind.replace('_', " ")) },
                    html! { (loss.stream) },
                    html! { (loss.events) },
                    ago(&loss.noticed_at),
                    html! { @if loss.resolved_at.is_some() { "repaired" } @else { "open" } },
                    html! { @if loss.resolved_at.is_none() { (offer(page, &status.service, repair(&loss.kind), &loss.kind)) } },
                ])))
            }
        }
    }
}

/// The relays that hold events now. An expired lease is one that no other relay has taken over.
pub(super) fn leases(page: &Page, status: &Status) -> Markup {
    html! {
        section {
            h2 { "Leases in " (status.service) }
            @if status.leases.is_empty() {
                p.quiet { "No relay holds an event." }
            } @else {
                (table(["Relay", "Events", "Expired", "Time left", ""], status.leases.iter().map(|lease| [
                    html! { (visible(&lease.worker)) },
                    html! { (lease.events) },
                    html! { (lease.expired) },
                    html! { (duration(lease.seconds_left)) },
                    offer(page, &status.service, Repair::Release, &lease.worker),
                ])))
            }
        }
    }
}
