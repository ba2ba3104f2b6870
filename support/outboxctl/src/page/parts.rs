//! The small parts of which the pages consist.

use maud::{Markup, html};
use outbox_core::admin::OperatorError;
use outbox_core::error_chain;
use percent_encoding::{NON_ALPHANUMERIC, utf8_percent_encode};
use time::OffsetDateTime;
use time::macros::format_description;
use uuid::Uuid;

use crate::readable::{age, time};

/// How much of a text a page shows.
const SHOWN: usize = 20_000;

/// Foreign text that can neither hide nor disguise anything: a control character or a mark that turns the direction
/// of writing appears as its code. Line breaks stay. A long text is cut.
pub fn visible(text: &str) -> String {
    let mut shown = String::new();
    for character in text.chars() {
        if shown.len() > SHOWN {
            shown += &format!("… ({} bytes in all)", text.len());
            break;
        }
        match character {
            '\n' => shown.push('\n'),
            '\t' => shown += "    ",
            character if is_deceptive(character) => shown.extend(character.escape_unicode()),
            character => shown.push(character),
        }
    }
    shown
}

fn is_deceptive(character: char) -> bool {
    character.is_control()
        || matches!(character, '\u{200b}'..='\u{200f}' | '\u{2028}'..='\u{202e}' | '\u{2060}'..='\u{206f}' | '\u{feff}')
}

/// A link to the story of an event, an aggregate or a request. Ids made at the same time differ at their end.
pub fn event_link(id: Uuid) -> Markup {
    let text = id.to_string();
    html! { a.id href={ "/story?of=" (text) } title=(text) { "…" (text[text.len() - 8..]) } }
}

/// A link to the story of an aggregate. A long key shows only its end.
pub(super) fn aggregate_link(kind: &str, key: &str) -> Markup {
    let name = format!("{kind}/{key}");
    let end = key.char_indices().nth_back(7).filter(|_| key.len() > 20).map(|(at, _)| format!("…{}", &key[at..]));
    html! {
        (visible(kind)) " "
        a.id href={ "/story?of=" (utf8_percent_encode(&name, NON_ALPHANUMERIC)) } title=(key) { (visible(end.as_deref().unwrap_or(key))) }
    }
}

/// How long ago this was, with the time itself as a hint.
pub(super) fn ago(at: &str) -> Markup {
    html! { time datetime=(at) title=(time(at)) { (age(at)) " ago" } }
}

/// The time of day, to the millisecond.
pub fn clock(at: OffsetDateTime) -> String {
    at.format(format_description!("[hour]:[minute]:[second].[subsecond digits:3]")).unwrap_or_default()
}

/// A number with its noun.
pub(super) fn figure(number: impl std::fmt::Display, noun: &str) -> Markup {
    html! { b { (number) } " " (noun) }
}

/// A table that a narrow screen shows as one block for each row.
pub(super) fn table<const N: usize>(names: [&str; N], rows: impl IntoIterator<Item = [Markup; N]>) -> Markup {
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

/// The state of an event, coloured.
pub(super) fn state(state: &str) -> Markup {
    html! { span.state data-state=(state) { (state) } }
}

/// Why the databases of other services do not answer.
pub(super) fn missing(errors: &[OperatorError]) -> Markup {
    html! { @for error in errors { p.error role="alert" { (error_chain(error)) } } }
}

/// An error, if there is one.
pub(super) fn error(error: Option<&str>) -> Markup {
    html! { @if let Some(error) = error { span.error { (visible(error)) } } }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hidden_and_turning_characters_are_shown_as_codes() {
        assert_eq!(visible("a\u{1b}[2J\u{202e}b\r\n\tc"), "a\\u{1b}[2J\\u{202e}b\\u{d}\n    c");
        assert_eq!(visible("größe 漢字 🦀"), "größe 漢字 🦀");
    }

    #[test]
    fn a_huge_text_is_cut_and_says_so() {
        let shown = visible(&"x".repeat(3_000_000));
        assert!(shown.len() < 21_000 && shown.ends_with("… (3000000 bytes in all)"));
    }
}
