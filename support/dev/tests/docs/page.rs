//! A page of Markdown, as the names it contains: code spans, links, headings, commands.

use crate::tree::File;

/// A link to another part of the repository.
#[derive(Debug, PartialEq, Eq)]
pub struct Link<'a> {
    pub text: &'a str,
    /// The path, relative to the page; empty for the page itself.
    pub path: &'a str,
    /// The heading, as its slug; empty without one.
    pub heading: &'a str,
}

/// The text without code blocks and without the text of links, in which a code span is the linked
/// file's.
fn prose(page: &File) -> String {
    let mut prose = String::new();
    for (index, part) in page.text.split("```").enumerate() {
        if index % 2 == 0 {
            prose += part;
        }
    }
    links(page).iter().fold(prose, |prose, link| {
        prose.replace(&format!("[{}]", link.text), "")
    })
}

/// The code spans outside code blocks and links, each on one line.
pub fn spans(page: &File) -> Vec<String> {
    let one_line = |span: &str| span.split_whitespace().collect::<Vec<_>>().join(" ");
    prose(page)
        .split('`')
        .skip(1)
        .step_by(2)
        .map(one_line)
        .collect()
}

/// The code blocks of `text`. The first line of each names its language.
pub fn blocks(text: &str) -> impl Iterator<Item = &str> {
    text.split("```").skip(1).step_by(2)
}

/// The lines of the code blocks, without the indentation of a list.
pub fn block_lines(page: &File) -> Vec<&str> {
    blocks(&page.text)
        .flat_map(str::lines)
        .map(str::trim)
        .collect()
}

/// The links within the repository. The compiler checks links to Rust items.
pub fn links(page: &File) -> Vec<Link<'_>> {
    let mut links = Vec::new();
    let parts: Vec<&str> = page.text.split("](").collect();
    for pair in parts.windows(2) {
        let text = pair[0].rsplit_once('[').map_or("", |(_, text)| text);
        let target = pair[1].split(')').next().unwrap_or_default();
        if target.contains("://") || target.contains("::") {
            continue;
        }
        let (path, heading) = target.split_once('#').unwrap_or((target, ""));
        links.push(Link {
            text,
            path,
            heading,
        });
    }
    links
}

/// The headings as slugs, which links name.
pub fn headings(page: &File) -> Vec<String> {
    let titles = page
        .text
        .lines()
        .filter(|line| line.starts_with('#'))
        .map(|line| line.trim_start_matches('#').trim());
    let slug = |title: &str| {
        let kept = title
            .chars()
            .filter(|c| c.is_alphanumeric() || matches!(c, ' ' | '-' | '_'));
        kept.collect::<String>().to_lowercase().replace(' ', "-")
    };
    titles.map(slug).collect()
}

#[test]
fn a_page_is_read_as_spans_links_headings_and_commands() {
    let text = "# The title, here\nSee `one\ntwo` and [`three`](src/a.rs#part).\n```sh\nfour `five`\n```\n";
    let page = File {
        path: "docs/page.md".to_owned(),
        text: text.to_owned(),
    };
    assert_eq!(spans(&page), ["one two"]);
    assert_eq!(
        links(&page),
        [Link {
            text: "`three`",
            path: "src/a.rs",
            heading: "part"
        }]
    );
    assert_eq!(headings(&page), ["the-title-here"]);
    assert_eq!(block_lines(&page), ["sh", "four `five`"]);
}
