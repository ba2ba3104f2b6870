//! `docs/tour.md` as a page.

use maud::{Markup, PreEscaped, html};
use pulldown_cmark::html::push_html;
use pulldown_cmark::{Event, Parser, Tag, TagEnd};

const DOCUMENT: &str = include_str!("../../../../docs/tour.md");

/// A section of the document: `### name`, then `**title** ([code](../file))`.
struct Mistake {
    name: &'static str,
    title: &'static str,
    file: &'static str,
}

fn mistakes() -> impl Iterator<Item = Mistake> {
    DOCUMENT.split("\n### ").skip(1).filter_map(|section| {
        let (name, rest) = section.split_once("\n\n**")?;
        let (title, rest) = rest.split_once("** ([code](../")?;
        Some(Mistake {
            name,
            title,
            file: rest.split_once(')')?.0,
        })
    })
}

/// Every mistake, with a link to its section.
pub fn list() -> Markup {
    html! {
        h2 { "Simpler programs do lose orders" }
        p { "These mistakes are common, because each one looks correct. The command " code { "cargo dev mistakes" } " runs them all and shows what goes wrong." }
        ul.mistakes {
            @for mistake in mistakes() {
                li { a href={ "/mistakes#" (mistake.name) } { (mistake.title) } }
            }
        }
    }
}

/// The whole page. Its links lead to files that a browser does not reach, so only their texts stay.
pub fn page() -> Markup {
    let mut text = DOCUMENT.to_owned();
    for file in mistakes().map(|mistake| mistake.file) {
        text = text.replace(&format!("[code](../{file})"), &format!("`{file}`"));
    }
    let is_link = |event: &Event<'_>| {
        matches!(
            event,
            Event::Start(Tag::Link { .. }) | Event::End(TagEnd::Link)
        )
    };
    let mut page = String::new();
    push_html(
        &mut page,
        Parser::new(&text).filter(|event| !is_link(event)),
    );
    for name in mistakes().map(|mistake| mistake.name) {
        page = page.replace(&format!("<h3>{name}"), &format!("<h3 id=\"{name}\">{name}"));
    }
    html! { link rel="stylesheet" href="/try.css"; article { (PreEscaped(page)) } }
}
