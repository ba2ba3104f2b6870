//! `docs/tour.md`, and the files that it links to, as pages.
//!
//! A page's address ends in the file's path in the repository, so relative links work unchanged.

use anyhow::{Context, ensure};
use maud::{Html, html};
use pulldown_cmark::html::push_html;
use pulldown_cmark::{CodeBlockKind, Event, Options, Parser, Tag, TagEnd};
use test_support::workspace;

const TOUR: &str = include_str!("../../../../docs/tour.md");
const TOUR_ADDRESS: &str = "/repository/docs/tour.md";

/// The anchor and the title of each section that begins with `### name`, then `**title** ([code]`.
fn mistakes() -> impl Iterator<Item = (&'static str, &'static str)> {
    TOUR.split("\n### ").skip(1).filter_map(|section| {
        let (name, rest) = section.split_once("\n\n**")?;
        Some((name, rest.split_once("** ([code](")?.0))
    })
}

/// Every mistake, with a link to its section.
pub fn list() -> Html {
    html! {
        h2 { "Simpler programs do lose orders" }
        p {
            "These mistakes are common, because each one looks correct. " a href=(TOUR_ADDRESS) { "The tour" } " explains them, and the command "
            code { "cargo dev mistakes" } " runs them all and shows what goes wrong."
        }
        ul.mistakes {
            @for (name, title) in mistakes() {
                li { a href={ (TOUR_ADDRESS) "#" (name) } { (title) } }
            }
        }
    }
}

/// Renders the file at `path` in the repository.
pub fn page(path: &str) -> anyhow::Result<Html> {
    let is_inside = path
        .split('/')
        .all(|part| !part.is_empty() && !part.starts_with('.'));
    ensure!(
        is_inside && is_shown(path),
        "only the repository's docs and code are shown"
    );
    let text = std::fs::read_to_string(workspace().join(path)).with_context(|| path.to_owned())?;
    Ok(html! {
        link rel="stylesheet" href="/try.css";
        @if path.ends_with(".md") {
            article { (markdown(&text)) }
        } @else {
            article.source { h2 { (path) } pre tabindex="0" { (text) } }
        }
    })
}

/// Other files, such as a service's `dev.env`, may hold your secrets.
fn is_shown(path: &str) -> bool {
    [".md", ".rs", ".sql"].iter().any(|end| path.ends_with(end))
}

fn markdown(text: &str) -> Html {
    let mut events: Vec<Event<'_>> = Parser::new_ext(text, Options::ENABLE_TABLES).collect();
    for index in 0..events.len() {
        if let [Event::Start(Tag::Heading { id, .. }), rest @ ..] = &mut events[index..] {
            *id = Some(anchor(rest).into());
        }
    }
    // Of a link to a file that is not shown, only the text stays.
    let mut is_link_kept = true;
    events.retain(|event| match event {
        Event::Start(Tag::Link { dest_url, .. }) => {
            let path = dest_url.split('#').next().unwrap_or_default();
            is_link_kept = path.is_empty() || path.contains("://") || is_shown(path);
            is_link_kept
        }
        Event::End(TagEnd::Link) => is_link_kept,
        Event::Html(_) | Event::InlineHtml(_) => false,
        _ => true,
    });
    // Only a script from another host could draw a diagram.
    for index in 1..events.len() {
        if let [
            Event::Start(Tag::CodeBlock(CodeBlockKind::Fenced(language))),
            Event::Text(source),
            ..,
        ] = &mut events[index - 1..]
            && &**language == "mermaid"
        {
            *source = "GitHub and most editors draw a diagram here.".into();
        }
    }
    let mut page = String::new();
    push_html(&mut page, events.into_iter());
    Html::from_already_escaped(page)
}

/// The anchor that GitHub gives the heading whose content begins with `events`.
fn anchor(events: &[Event<'_>]) -> String {
    let mut title = String::new();
    for event in events {
        match event {
            Event::Text(text) | Event::Code(text) => title.push_str(text),
            Event::End(TagEnd::Heading(_)) => break,
            _ => {}
        }
    }
    title.retain(|c| c.is_alphanumeric() || " -_".contains(c));
    title.to_lowercase().replace(' ', "-")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_link_of_the_tour_leads_to_a_page_and_its_heading() {
        let tour = page("docs/tour.md").unwrap().into_string();
        let links: Vec<&str> = tour.split("<a href=\"").skip(1).collect();
        assert_eq!(links.len(), TOUR.matches("](").count());
        for link in links {
            let link = link.split('"').next().unwrap();
            let (file, anchor) = link.split_once('#').unwrap_or((link, ""));
            let path = match file.strip_prefix("../") {
                Some(path) => path.to_owned(),
                None if file.is_empty() => "docs/tour.md".to_owned(),
                None => format!("docs/{file}"),
            };
            let page = page(&path).expect(link).into_string();
            assert!(
                anchor.is_empty() || page.contains(&format!("id=\"{anchor}\"")),
                "{link}"
            );
        }
    }

    #[test]
    fn no_page_shows_the_source_of_a_diagram() {
        let readme = page("README.md").unwrap().into_string();
        assert!(
            readme.contains("a diagram here") && !readme.contains("--&gt;"),
            "{readme}"
        );
    }

    #[test]
    fn only_the_docs_and_the_code_of_the_repository_are_shown() {
        let absolute = workspace().join("README.md").display().to_string();
        for path in ["payment-service/dev.env", "docs/../README.md", &absolute] {
            assert!(page(path).is_err(), "{path}");
        }
    }
}
