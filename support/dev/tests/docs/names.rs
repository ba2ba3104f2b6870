//! Every file, link, test, metric, setting and log message that a page names exists.

use crate::known::Known;
use crate::page::{self, Link};
use crate::tree::File;

/// Programs whose commands a page quotes beside log messages.
const PROGRAMS: [&str; 4] = ["cargo", "docker", "nats", "outboxctl"];

/// The pages on which a code span of several lowercase words is a log message.
const RUNBOOK_PAGES: [&str; 9] = [
    "docs/runbook.md",
    "docs/outboxctl.md",
    "docs/releases.md",
    "docs/rare/correct-order.md",
    "docs/rare/erase.md",
    "docs/rare/lost-changes.md",
    "docs/rare/missing-event.md",
    "docs/rare/refunds.md",
    "docs/rare/replicas.md",
];

/// Returns one line for each broken reference.
fn problems(page: &File, known: &Known) -> Vec<String> {
    // The changelog has to name what a release has removed. Its links must still work.
    let spans = match page.path.as_str() {
        "CHANGELOG.md" => Vec::new(),
        _ => page::spans(page),
    };
    let links = page::links(page);
    let missing_spans = spans.iter().filter_map(|span| missing(page, span, known));
    let missing_links = links.iter().filter_map(|link| broken(page, link, known));
    let missing_variables = page::block_lines(page)
        .into_iter()
        .filter_map(|line| unknown_variable(line, known));
    let all = missing_spans
        .chain(missing_links)
        .chain(missing_variables)
        .chain(stale_code(page, known));
    all.map(|problem| format!("{}: {problem}", page.path))
        .collect()
}

/// A `rust` block quotes lines of one source file, in their order, and so does each `sql` block of
/// the walkthrough. A `rust,no_run` block is a doctest, and a `rust,ignore` block is a fragment
/// for the reader's own code.
fn stale_code(page: &File, known: &Known) -> impl Iterator<Item = String> {
    let fences: &[&str] = match page.path.as_str() {
        "docs/walkthrough.md" => &["```rust\n", "```sql\n"],
        _ => &["```rust\n"],
    };
    fences
        .iter()
        .flat_map(|fence| page.text.split(fence).skip(1))
        .filter_map(|rest| rest.split("```").next())
        .filter(|block| !known.has_code(block))
        .map(|block| format!("no source file has:\n{block}"))
}

/// Says what kind of name a code span is, if it names something that does not exist.
fn missing(page: &File, span: &str, known: &Known) -> Option<String> {
    let exists =
        |what: &str, exists: bool| (!exists).then(|| format!("there is no {what} `{span}`"));
    if is_path(span) {
        return exists("file", known.has_path(span));
    }
    if let Some((module, item)) = item(span) {
        // The name of a test is a sentence.
        return match item.split('_').count() {
            ..5 => exists("function", known.has_item(module, item)),
            5.. => exists("test", known.has_test(module, item)),
        };
    }
    if let Some(name) = setting(span) {
        return exists("setting", known.settings.contains(name));
    }
    if is_like_a_metric(span, known) {
        return exists(
            "metric or table",
            known.metrics.contains(span) || known.snake_case.contains(span),
        );
    }
    if RUNBOOK_PAGES.contains(&page.path.as_str()) && is_log_message(span) {
        return exists("log message", known.has_message(span));
    }
    None
}

/// `migrations/outbox`, `rules.yml`; not `/metrics`, which is a URL's path.
fn is_path(span: &str) -> bool {
    let is_part = |c: char| c.is_ascii_alphanumeric() || matches!(c, '_' | '-' | '.' | '/');
    let is_file = [".rs", ".md", ".yml", ".sql", ".toml", ".json"]
        .iter()
        .any(|end| span.ends_with(end));
    span.chars().all(is_part) && !span.starts_with('/') && (is_file || span.contains('/'))
}

/// `duplicates::a_second_delivery_has_no_second_effect` as its module and its last part.
fn item(span: &str) -> Option<(&str, &str)> {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || matches!(c, '_' | ':');
    let (module, _) = span.split_once("::")?;
    let (_, item) = span.rsplit_once("::")?;
    (span.chars().all(is_part) && !item.is_empty()).then_some((module, item))
}

/// `RELAY_BATCH`, or `RELAY` of `RELAY=off`; not `DELETE`, which is SQL.
fn setting(span: &str) -> Option<&str> {
    let is_part = |c: char| c.is_ascii_uppercase() || c.is_ascii_digit() || c == '_';
    let name = span.split('=').next()?;
    let is_setting =
        !name.is_empty() && name.chars().all(is_part) && (name.contains('_') || span.contains('='));
    is_setting.then_some(name)
}

/// `outbox_oldest`: in snake case, with the first word of a metric.
fn is_like_a_metric(span: &str, known: &Known) -> bool {
    let is_part = |c: char| c.is_ascii_lowercase() || c.is_ascii_digit() || c == '_';
    let first_word = |name: &str| name.split_once('_').map(|(first, _)| first.to_owned());
    let first = first_word(span);
    first.is_some()
        && span.chars().all(is_part)
        && known
            .metrics
            .iter()
            .any(|metric| first_word(metric) == first)
}

/// Three words or more, all lowercase.
fn is_log_message(span: &str) -> bool {
    let words: Vec<&str> = span.split(' ').collect();
    let is_word = |word: &&str| word.chars().all(|c| c.is_ascii_lowercase());
    words.len() > 2 && words.iter().all(is_word) && !PROGRAMS.contains(&words[0])
}

/// A link leads to a file or folder, to a heading that the page has, and from code to a file with
/// that code.
fn broken(page: &File, link: &Link<'_>, known: &Known) -> Option<String> {
    let path = if link.path.is_empty() {
        page.path.clone()
    } else {
        resolve_link(&page.path, link.path)
    };
    if !known.has_path(&path) {
        return Some(format!("a link leads to {path}, which does not exist"));
    }
    let file = known.file(&path)?;
    if !link.heading.is_empty()
        && !page::headings(file)
            .iter()
            .any(|heading| heading == link.heading)
    {
        return Some(format!("{path} has no heading #{}", link.heading));
    }
    let code = link
        .text
        .strip_prefix('`')
        .and_then(|text| text.strip_suffix('`'))?;
    let name = code.trim_end_matches('!');
    let is_code =
        path.ends_with(".rs") && name.chars().all(|c| c.is_ascii_alphanumeric() || c == '_');
    (is_code && !file.text.contains(name)).then(|| format!("{path} has no {code}"))
}

fn resolve_link(page: &str, link: &str) -> String {
    let mut folders: Vec<&str> = page.split('/').collect();
    folders.pop();
    for part in link.split('/') {
        match part {
            ".." => drop(folders.pop()),
            "." => {}
            part => folders.push(part),
        }
    }
    folders.join("/")
}

/// `export NAME=value` and `NAME=value command` set a setting.
fn unknown_variable(line: &str, known: &Known) -> Option<String> {
    let (name, _) = line
        .strip_prefix("export ")
        .unwrap_or(line)
        .split_once('=')?;
    let is_name = !name.is_empty() && name.chars().all(|c| c.is_ascii_uppercase() || c == '_');
    // Cargo documents its own variables.
    (is_name && name != "CARGO_HOME" && !known.settings.contains(name))
        .then(|| format!("a command sets {name}, which is no setting"))
}

#[test]
fn everything_that_a_page_names_exists() {
    let known = Known::new();
    let problems: Vec<String> = known
        .pages()
        .flat_map(|page| problems(page, &known))
        .collect();
    assert!(problems.is_empty(), "\n{}", problems.join("\n"));
}

#[test]
fn a_name_that_does_not_exist_is_reported() {
    let known = Known::new();
    let page = |text: &str| File {
        path: "docs/runbook.md".to_owned(),
        text: text.to_owned(),
    };
    for wrong in [
        "`outbox_oldest_unpublished_seconds`",
        "`RELAY_SPEED`",
        "```rust\nno_such_call();\n```",
        "`RELAY_MODE=off`",
        "`relay::no_such_function`",
        "`consumer::a_second_delivery_has_no_second_effect`",
        "`no-such-crate/src`",
        "`docs/no-such-page.md`",
        "`no_such_file.rs`",
        "`the broker was never there`",
        "[a page](no-such-page.md)",
        "[a heading](scaling.md#no-such-heading)",
        "[a heading](#no-such-heading)",
        "[`no_such_function`](../support/dev/tests/docs/tree.rs)",
        "```sh\nexport NO_SUCH_SETTING=1\n```",
    ] {
        assert_eq!(
            problems(&page(wrong), &known).len(),
            1,
            "{wrong}: {:?}",
            problems(&page(wrong), &known)
        );
    }
    for right in [
        "`outbox_failed_total`",
        "`outbox_deliveries`",
        "`RELAY=off`",
        "`/metrics`",
        "`DELETE`",
        "`target/`",
    ] {
        assert_eq!(
            problems(&page(right), &known),
            Vec::<String>::new(),
            "{right}"
        );
    }
}
