//! Shared HTML components.

use maud::{Html, html};
use outbox_core::telemetry::error_chain;
use time::OffsetDateTime;
use time::macros::format_description;
use uuid::Uuid;

use crate::admin::{InboxEvent, InboxTable, OperatorError};
use crate::format::{self, age, time, url};

pub(super) const MAX_BYTES: usize = 20_000;

/// Escapes untrusted text, and truncates it with a note.
pub(super) fn escape(bytes: &(impl AsRef<[u8]> + ?Sized)) -> String {
    let bytes = bytes.as_ref();
    if bytes.len() <= MAX_BYTES {
        return format::escape(bytes);
    }
    let end = str::from_utf8(bytes).map_or(MAX_BYTES, |text| text.floor_char_boundary(MAX_BYTES));
    format!(
        "{}… (truncated: the CLI shows all {} bytes)",
        format::escape(&bytes[..end]),
        bytes.len()
    )
}

pub(super) fn text(value: impl ToString) -> Html {
    html! { (escape(&value.to_string())) }
}

/// The inner element keeps a leading line feed, which HTML drops after `<pre>`.
pub(super) fn verbatim(bytes: &[u8]) -> Html {
    html! { pre tabindex="0" { span { (escape(bytes)) } } }
}

pub(super) fn fields(row: &impl serde::Serialize) -> Html {
    html! { dl { @for (name, value) in format::fields(row) { dt { (escape(&name)) } dd { (escape(&value)) } } } }
}

/// Links to an event's timeline.
pub fn event_link(id: Uuid) -> Html {
    id_link(&format!("/timeline?of={id}"), &id.to_string())
}

/// Abbreviates a UUID to its end, because UUIDv7 prefixes repeat.
pub(super) fn id_link(href: &str, id: &str) -> Html {
    let is_uuid = Uuid::try_parse(id).is_ok();
    html! { a.id[is_uuid] href=(href) title=(escape(id)) { @if is_uuid { "…" (id[id.len() - 8..]) } @else { (escape(id)) } } }
}

pub(super) fn aggregate_link(kind: &str, key: &str) -> Html {
    html! { (escape(kind)) " " (id_link(&url("/timeline", &[("of", &format!("{kind}/{key}"))]), key)) }
}

/// Nothing for a malformed message, which has no aggregate.
pub(super) fn aggregate_of(event: &InboxEvent) -> Html {
    let aggregate = event
        .published_aggregate_type
        .as_ref()
        .zip(event.aggregate_id.as_ref());
    html! { @if let Some((kind, key)) = aggregate { (aggregate_link(kind, key)) } }
}

/// Leads to the result of [`earlier_event`](crate::advice::earlier_event).
pub(super) fn earlier_link(earlier: Option<(InboxTable, InboxEvent)>) -> Html {
    html! {
        @if let Some((table, event)) = earlier {
            p {
                "Deal with the earlier event first: "
                a href={ "/" (table) "/" (event.id) } { (escape(event.event_type.as_deref().unwrap_or("a message"))) }
                " of " (aggregate_of(&event)) "."
            }
        }
    }
}

pub(super) fn ago(at: &str) -> Html {
    html! { time datetime=(at) title=(time(at)) { (age(at)) " ago" } }
}

/// The date and the time in UTC, to the millisecond.
pub fn clock(at: OffsetDateTime) -> String {
    at.to_utc()
        .format(format_description!(
            "[year]-[month]-[day] [hour]:[minute]:[second].[subsecond digits:3] UTC"
        ))
        .unwrap_or_default()
}

pub(super) fn figure(number: impl std::fmt::Display, noun: &str) -> Html {
    html! { b { (number) } " " (noun) }
}

/// A table that a narrow screen shows as one block for each row.
pub(super) fn table<const N: usize>(
    names: [&str; N],
    rows: impl IntoIterator<Item = [Html; N]>,
) -> Html {
    html! {
        table {
            thead { tr { @for name in names { th scope="col" { (name) } } } }
            tbody {
                @for row in rows {
                    tr { @for (name, cell) in names.iter().zip(row) { td data-name=(name) { div { (cell) } } } }
                }
            }
        }
    }
}

pub(super) fn state(state: &str) -> Html {
    html! { span.state data-state=(state) { (state) } }
}

/// Says what a page cannot show. Beside an alert, a page must not claim that there is nothing.
pub(super) fn alerts(errors: &[OperatorError]) -> Html {
    html! {
        @for error in errors {
            p.error role="alert" {
                @if !matches!(error, OperatorError::Refused(_) | OperatorError::NoSubscription { .. }) { "The state of a service is unknown. " }
                (escape(&error_chain(error)))
            }
        }
    }
}

pub(super) fn error(error: Option<&str>) -> Html {
    html! { @if let Some(error) = error { span.error { (escape(error)) } } }
}
